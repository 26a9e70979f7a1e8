"""Disk and clock faults inside a node. A node imports this package only when `faults.admin` is set."""
