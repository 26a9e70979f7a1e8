"""The fixtures of the tests of the HTTP APIs."""

from tests.integration.transactions.http.site import site
from tests.support.cli.command import quorate

__all__ = ["quorate", "site"]
