"""Histories of concurrent operations: their model, their recording and their file formats."""
