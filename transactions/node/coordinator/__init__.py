"""The transaction coordinator. Every transaction is decided in decisions.py."""
