"""What goes over a connection: the message codec, msgpack-RPC, and the limits and permissions of requests."""
