"""The RPC methods of a node's client port, and the permissions that they require."""
