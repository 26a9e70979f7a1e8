"""Circuit breakers, bulkheads, adaptive concurrency limits, retries and timeouts.

`Guard` combines these policies. See docs/guides/circuit-breakers.md.
"""
