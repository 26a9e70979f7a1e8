"""The runtime: nodes, their storage and connections, the key-value service, and its client."""
