"""The synchronous SQL lock backend (backend.py), and its comparison with an application's Engine (comparison.py)."""
