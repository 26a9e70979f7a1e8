"""What survives a crash: the write-ahead log, snapshots, backups and the data directory."""
