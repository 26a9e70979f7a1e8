"""Coordination, resilience and service discovery for applications. `quorate` exports the public names.

The sub-packages form layers, and a sub-package imports only from lower layers. From top to bottom, the layers are:

- discovery
- balancing, coordination and gossip
- resilience
- ratelimit
- backends and hashing
"""
