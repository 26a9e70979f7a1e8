"""Connections between nodes, and how nodes find each other and form a cluster."""
