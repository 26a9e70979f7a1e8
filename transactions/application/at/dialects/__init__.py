"""The database-specific parts of AT mode."""
