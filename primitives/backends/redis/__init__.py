"""The lock backend on Redis.

Relies on internals of redis-py, though on no private name: `can_read`, `nodes_manager`, and storing an attribute on the
pool. After a change: `AttributeError` or `TypeError`. Tested by tests/integration/primitives/backends/test_redis_connections.py and
tests/full/primitives/backends/test_redis_cluster.py.
"""
