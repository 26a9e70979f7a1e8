"""Circuit breakers, bulkheads, adaptive concurrency limits, retries and timeouts.

Guard combines them. See docs/guides/circuit-breakers.md.
"""
