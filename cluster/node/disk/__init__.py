"""Watches the disk of a running node: its response time, its free space and the integrity of its files."""
