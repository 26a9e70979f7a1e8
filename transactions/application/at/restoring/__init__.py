"""Restores the rows of a branch that is rolled back, using the before images in its undo record.

rollback.py finds the record, undo.py chooses the rows and their order, and writer.py writes and verifies the rows.
"""
