"""One member of one group: it drives the engine, applies committed entries, answers requests and takes snapshots."""
