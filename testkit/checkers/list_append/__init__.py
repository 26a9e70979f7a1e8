"""Infers the dependencies between list-append transactions and finds the isolation levels that a history violates.

Read the modules in this order: `transactions` (parsing), `versions` (anomalies in single reads), `dependencies` and `graph` (the dependency
graph), `cycles`, `isolation` (the anomalies that each level forbids), and `checker` (the verdict).
"""
