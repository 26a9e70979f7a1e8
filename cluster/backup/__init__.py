"""Backups: taken from a running cluster or the disk of a stopped node, merged, verified, and restored as a new cluster."""
