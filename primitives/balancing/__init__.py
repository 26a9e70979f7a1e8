"""Load balancing inside the client: which of several instances gets the next call. See docs/guides/load-balancing.md."""
