"""TLS and role-based access control."""
