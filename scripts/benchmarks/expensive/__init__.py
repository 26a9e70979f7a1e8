"""Expensive but permitted requests, which must not stall a node.

loads.py generates the requests, and ports.py sends them. check.py counts the work that they cause in a node (counted_node.py), and
workloads/expensive.py measures their effect on another client.
"""
