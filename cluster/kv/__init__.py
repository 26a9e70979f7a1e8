"""The server side of the key-value service: the state machine for keys and leases, and its watches. Clients import only kv_api."""
