"""The transaction coordinator, which runs in the nodes. decisions.py is where every transaction is decided."""
