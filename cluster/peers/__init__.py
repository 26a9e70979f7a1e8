"""Connections between nodes, member discovery and cluster bootstrap."""
