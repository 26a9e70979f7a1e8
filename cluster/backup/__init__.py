"""Takes backups from a running cluster or from a stopped node's disk, merges and verifies them, and restores them as a new cluster."""
