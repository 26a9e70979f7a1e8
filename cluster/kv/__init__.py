"""The server side of the key-value service: the state machine of keys and leases, and the watches on it. Clients use only kv_api."""
