"""What the nodes and the applications share: records, commands, encodings, headers and errors, and the client of the coordinator's log.

This package imports neither side.
"""
