"""The service that lets unmodified etcd clients use a key-value group, through etcd's v3 API over gRPC and JSON.

`service` is the only module that a node imports while the port is off. The other modules need the `etcd` extra.
"""
