"""Keeps a node within its memory, disk space and open files."""
