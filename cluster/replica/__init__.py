"""A replica is one node's copy of one group. It drives the engine, applies committed entries, handles requests and takes snapshots."""
