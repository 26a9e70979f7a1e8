"""The local message table, also called transactional outbox, and the inbox of consumers.

A row and its message are written in one local transaction, so there are both or neither. A relay publishes the message afterwards, at least
once; a consumer notes in its own transaction what it has seen, so that the message takes effect once. To be read in this order: message,
tables, store, publisher, evidence, relay, outbox, inbox.
"""
