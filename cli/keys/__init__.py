"""The commands for keys, ranges, key-value transactions, watches and leases."""
