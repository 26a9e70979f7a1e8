"""The caller of the HTTP request that is being served, for routes whose rights depend on their parameters.

`check` is the client port's access check, with its audit log. The other methods only predict it, so that a page can offer what will work.
"""

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass

from quorate.cluster.security.access.audit import Request
from quorate.cluster.security.access.control import AccessControl
from quorate.cluster.wire.needs import Permission, Verb
from quorate.errors import Forbidden


@dataclass(frozen=True, slots=True)
class HttpCaller:
    """`access` is None where access is open."""

    request: Request
    access: AccessControl | None = None
    has_secret: bool = False
    """True if the user logged in with a password or token, and not with a certificate."""
    why_keys_hidden: str = ""
    """Why no key may be shown over this connection, whatever the user's rights; empty if keys may be shown."""
    is_navigation: bool = False
    """True if a browser will display the answer as a page."""

    def check(self, needs: Iterable[Permission]) -> None:
        """Raises Forbidden unless the caller has all these rights."""
        needs = list(needs)
        if self.why_keys_hidden and any(need.verb is Verb.READ for need in needs):
            raise Forbidden(self.why_keys_hidden)
        if self.access is not None:
            self.access.judge(self.request, needs)

    def may(self, need: Permission) -> bool:
        if self.why_keys_hidden and need.verb is Verb.READ:
            return False
        if self.access is None or not self.access.is_required:
            return True
        principal = self.access.principal(self.request.user)
        return principal is not None and principal.rights.allow(need)

    def readable(self, group: str) -> list[tuple[bytes, bytes]]:
        """Returns the disjoint ranges [start, end) that the caller may read, in order. An empty end is no bound."""
        if self.may(Permission(Verb.READ, group)):
            return [(b"", b"")]
        principal = self.access.principal(self.request.user) if self.access is not None and not self.why_keys_hidden else None
        return [] if principal is None else principal.rights.ranges(Verb.READ, group)


CALLER: ContextVar[HttpCaller | None] = ContextVar("caller", default=None)
"""Set while a route of a service is being served."""


def current_caller() -> HttpCaller:
    caller = CALLER.get()
    assert caller is not None, "no route of a service is being served"
    return caller
