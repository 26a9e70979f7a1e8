"""The part of the message broker that runs in the application. It sends and consumes messages, makes messages part of a transaction, and
provides administrative operations.
"""
