"""A cluster node, which hosts groups and services, listens on the peer, client and HTTP ports, and shuts down gracefully."""
