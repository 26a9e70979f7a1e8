"""The data model, recorder and file formats for histories of concurrent operations."""
