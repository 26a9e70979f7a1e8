"""The commands for locks, elections, queues, rate limits, discovery, gossip and hashing."""
