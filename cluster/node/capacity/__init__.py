"""Keeps a node within its limits on memory, disk space and open files."""
