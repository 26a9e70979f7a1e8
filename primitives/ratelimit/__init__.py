"""Rate limits in one process (limiter.py) and shared through a cluster (shared.py). See docs/guides/rate-limiting.md."""
