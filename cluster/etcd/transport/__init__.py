"""The transports of the etcd port, gRPC over HTTP/2 and JSON over HTTP/1.1. They turn bytes into the calls that calls.py defines."""
