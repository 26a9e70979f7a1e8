"""Client-side load balancing, which chooses the instance for each call. See docs/guides/load-balancing.md."""
