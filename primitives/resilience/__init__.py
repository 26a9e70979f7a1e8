"""Circuit breakers, bulkheads, adaptive concurrency limits, retries and time limits. Guard nests them. See
docs/guides/circuit-breakers.md.
"""
