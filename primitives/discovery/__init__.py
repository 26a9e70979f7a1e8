"""Service discovery: registering instances, finding them and calling them. See docs/guides/service-discovery.md."""
