"""Durable storage: the write-ahead log, snapshots, backups and the data directory."""
