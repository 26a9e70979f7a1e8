"""Finds the clauses of a SQL statement, or the reason why AT mode refuses it."""
