"""Connects the synchronous primitives to WSGI servers and HTTP clients.

- `ratelimit` has the WSGI middleware that applies a rate limit.
- `routing` sends a request to the instances of a service, on behalf of `httpx_transport` and `requests_adapter`.
"""
