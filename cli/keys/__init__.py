"""The commands for keys, ranges, transactions on keys, watches and leases."""
