"""The records and operations of the message broker, which has a replicated log of its own."""
