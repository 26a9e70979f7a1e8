"""The commands for distributed transactions, outboxes and topics."""
