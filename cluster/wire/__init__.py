"""The wire protocol: the message codec, msgpack-RPC, and the size limits and permissions of requests."""
