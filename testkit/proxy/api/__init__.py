"""The HTTP APIs of the fault proxy: the native API and a Toxiproxy-compatible API."""
