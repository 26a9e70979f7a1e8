"""Who serves what, at which address, and calls to it. See docs/guides/service-discovery.md."""
