"""TLS for peers, clients and HTTP: certificates, the contexts made of them, and connections in both directions. See
docs/operations/security.md.
"""
