"""A DNS server for registered instances. See docs/guides/service-discovery.md."""
