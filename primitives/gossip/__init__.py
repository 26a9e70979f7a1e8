"""Gossip on real sockets: `Gossip` drives protocols/gossip. It needs no cluster and imports no cluster client. See
docs/guides/gossip.md.
"""
