"""Coordination, resilience and discovery for applications. `quorate` exports the public names.

Imports point one way: discovery; then balancing, coordination and gossip; resilience; ratelimit; backends and hashing.
"""
