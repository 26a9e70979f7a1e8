"""Identifies the caller of the current HTTP request. A route needs the caller if the permissions that it requires depend on request
parameters.

`HttpCaller.check` performs the same access check as the client port, including audit logging. The other methods predict the result of that
check without enforcing it, so that a page can hide actions that would be denied.
"""

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass

from quorate.cluster.security.access.audit import Request
from quorate.cluster.security.access.control import AccessControl
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import Forbidden


@dataclass(frozen=True, slots=True)
class HttpCaller:
    """The caller of an HTTP request. `access` is None if access control is disabled."""

    request: Request
    access: AccessControl | None = None
    has_secret: bool = False
    """True if the user logged in with a password or token rather than a certificate."""
    keys_hidden_reason: str = ""
    """The reason why keys must be hidden on this connection regardless of permissions. It is an empty string if keys can be shown."""
    is_navigation: bool = False
    """True if a browser will display the response as a page."""

    def check(self, needs: Iterable[Permission]) -> None:
        """Raises Forbidden unless the caller has all of the given permissions."""
        needs = list(needs)
        if self.keys_hidden_reason and any(need.verb is Verb.READ for need in needs):
            raise Forbidden(self.keys_hidden_reason)
        if self.access is not None:
            self.access.authorize(self.request, needs)

    def may(self, need: Permission) -> bool:
        if self.keys_hidden_reason and need.verb is Verb.READ:
            return False
        if self.access is None or not self.access.is_required:
            return True
        principal = self.access.principal(self.request.user)
        return principal is not None and principal.permissions.allow(need)

    def readable(self, group: str) -> list[tuple[bytes, bytes]]:
        """Returns the key ranges [start, end) that the caller is allowed to read, sorted and disjoint.

        An empty `end` means that the range has no upper bound.
        """
        if self.may(Permission(Verb.READ, group)):
            return [(b"", b"")]
        principal = self.access.principal(self.request.user) if self.access is not None and not self.keys_hidden_reason else None
        return [] if principal is None else principal.permissions.ranges(Verb.READ, group)


CALLER: ContextVar[HttpCaller | None] = ContextVar("caller", default=None)
"""The current caller. It is set while a service's route is handling a request."""


def current_caller() -> HttpCaller:
    caller = CALLER.get()
    assert caller is not None, "must be called while a service's route is handling a request"
    return caller
