"""The `quorate` command, run in the process of the test."""

from tests.support.cli.command import quorate

__all__ = ["quorate"]
