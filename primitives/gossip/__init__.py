"""Gossip on real sockets: `Gossip` over protocols/gossip. It needs no cluster, and imports no client of one. See docs/guides/gossip.md."""
