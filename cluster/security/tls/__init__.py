"""TLS for peers, clients and HTTP: certificates, SSL contexts, and incoming and outgoing connections. See docs/operations/security.md."""
