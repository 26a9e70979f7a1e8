"""The settings of a node: their schema, their sources and their validation."""
