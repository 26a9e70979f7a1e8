"""Disk and clock fault injection inside a node. A node imports this package only when `faults.admin` is set."""
