"""Detects replicas whose state differs from that of their group, takes them out of service, and rebuilds them."""
