"""Quorate's additions to `manage.py`."""
