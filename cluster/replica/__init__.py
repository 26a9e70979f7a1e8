"""A replica is one member of one group. It drives the engine, applies committed entries, handles requests and takes snapshots."""
