"""A cluster in a thread of the test's process, and the `quorate` command run against it as a person would type it."""

from tests.support.cluster.cli.command import quorate, served, typed

__all__ = ["quorate", "served", "typed"]
