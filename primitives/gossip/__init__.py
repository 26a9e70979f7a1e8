"""Runs the gossip protocol in protocols/gossip over real sockets, through the `Gossip` class.

This package needs no Quorate cluster and does not import the cluster client. See docs/guides/gossip.md.
"""
