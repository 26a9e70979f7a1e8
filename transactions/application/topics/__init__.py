"""Sends and consumes the broker's messages, makes them part of a transaction, and administers topics."""
