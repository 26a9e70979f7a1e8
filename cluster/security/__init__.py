"""TLS, and access control with users and roles."""
