"""Calls to others that fail: breakers, bulkheads, retries with a budget, and Guard, which nests them in the right order. See
docs/breakers.md."""
