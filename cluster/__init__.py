"""The cluster runtime: nodes, storage, networking, the key-value service and the client."""
