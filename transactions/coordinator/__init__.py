"""The transaction coordinator, which runs in the nodes. Every transaction is decided in decisions.py."""
