"""The transaction coordinator, which runs in the nodes. Its state machine decides every transaction."""
