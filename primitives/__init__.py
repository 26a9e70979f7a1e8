"""Coordination, resilience and service discovery for applications. `quorate` exports the public names.

The sub-packages form layers, and each imports only from later ones: discovery; balancing, coordination and gossip; resilience; ratelimit;
backends and hashing.
"""
