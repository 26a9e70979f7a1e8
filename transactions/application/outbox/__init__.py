"""The transactional outbox, also called the local message table, and the inbox for consumers.

A row and its message are written in one local transaction, so either both exist or neither does. A relay then publishes the message at
least once. A consumer records the message id in its own transaction, so that the message takes effect exactly once.

Suggested reading order: message, tables, store, publisher, evidence, relay, outbox, inbox.
"""
