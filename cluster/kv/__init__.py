"""The key-value service: the state machine of keys and leases, and the watches on it."""
