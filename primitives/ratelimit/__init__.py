"""Rate limiters, both in-process (limiter.py) and shared through a cluster (shared.py). See docs/guides/rate-limiting.md."""
