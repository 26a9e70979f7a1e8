"""Faults between live nodes: a proxy that decides about each frame of each directed link, and its control API."""
