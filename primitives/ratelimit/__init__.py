"""Limits: how often something may happen, and how much of it at once. `quorate` exports their names; see docs/limits.md."""
