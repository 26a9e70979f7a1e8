"""The part of transactions that runs in the application. It imports only the model.

From the bottom up: topics/ sends messages, core/ is a transaction's life cycle, sql/, actions/, sagas/, at/ and outbox/ are the kinds of
work, and api/ has the objects that the application creates.
"""
