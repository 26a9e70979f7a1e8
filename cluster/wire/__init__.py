"""The wire protocol: the message codec, msgpack-RPC, the size limits and permissions of requests, and stored error messages.

Relies on internals of Python: see primitives/resilience/windows.py.
"""
