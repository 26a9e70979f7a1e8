"""Quorate has no models, because Django cannot express the keys and collations of its tables. `migrations` creates the tables with SQL.

This module exists because Django sends `post_migrate` only for applications that have one.
"""
