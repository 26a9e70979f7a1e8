"""Splits an SQL statement into its clauses, or determines why AT mode refuses it."""
