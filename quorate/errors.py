"""Everything that can go wrong, with one flag that decides about retries.

    QuorateError
    ├── definite: nothing happened, and nothing will
    │   ├── Refused              a service says no; retry_after where that is known
    │   │   ├── Overloaded       try again later, after a pause
    │   │   ├── Forbidden        no role of this user allows it, or there is no user
    │   │   └── ChangeRefused    a membership change or hand-over that cannot be made now
    │   ├── NotLeader            ask details.leader instead
    │   ├── Superseded           another leader's entry took the place
    │   ├── TooLarge             the request is over a limit
    │   ├── Compacted            that revision is no longer kept
    │   ├── LeaseNotFound        expired, revoked, or never granted
    │   ├── BadRequest           malformed or impossible; do not repeat it
    │   └── Unavailable          no leader, or no node answered; nothing was sent
    └── not definite
        ├── Uncertain            it may have happened, or may still happen
        └── SessionExpired       what was in flight under the session may have happened

On the wire an error is [code, message, details]; `to_wire` and `from_wire` are the only places that know. An error that is defined
elsewhere carries the code of the nearest one above, for clients that do not know it.
"""

from collections.abc import Mapping
from math import ceil
from typing import ClassVar

Detail = str | int | float | bytes | bool | None
REGISTRY: dict[str, type["QuorateError"]] = {}


class QuorateError(Exception):
    """Base of all errors that callers meet. `definite`: nothing happened and nothing will."""

    code: ClassVar[str] = "error"
    definite: ClassVar[bool] = True

    def __init_subclass__(cls) -> None:
        known = REGISTRY.get(cls.__name__)
        if known is not None and (known.__module__, known.__qualname__) != (cls.__module__, cls.__qualname__):
            # Errors are decoded by name: of two with one name, one would arrive as the other.
            raise TypeError(
                f"{cls.__module__}.{cls.__qualname__}: there is an error of this name already, {known.__module__}.{known.__qualname__}"
            )
        cls.code = cls.__name__
        REGISTRY[cls.code] = cls

    def __init__(self, message: str = "", /, **details: Detail) -> None:
        super().__init__(message or (type(self).__doc__ or type(self).__name__))
        self.details: Mapping[str, Detail] = details

    @property
    def message(self) -> str:
        return str(self)


class NotLeader(QuorateError):
    """This node does not lead; ask the leader instead. Nothing was written."""

    @property
    def leader(self) -> str | None:
        """The leader's name, where this node knows it."""
        value = self.details.get("leader")
        return value if isinstance(value, str) else None

    @property
    def address(self) -> str | None:
        """The leader's client address "host:port", where this node knows it."""
        value = self.details.get("address")
        return value if isinstance(value, str) and value else None


class Superseded(QuorateError):
    """A new leader's entry took the place of this one. Nothing was written."""


class Refused(QuorateError):
    """The answer is no. Nothing happened."""

    @property
    def retry_after(self) -> float | None:
        """Seconds after which the answer may differ, where that is known."""
        value = self.details.get("retry_after")
        return float(value) if isinstance(value, int | float) else None

    def headers(self) -> dict[str, str]:
        """Of the HTTP answer that passes the refusal on: Retry-After in whole seconds, where that is known."""
        return {} if self.retry_after is None else {"Retry-After": str(ceil(self.retry_after))}


class Overloaded(Refused):
    """The node has more work than it accepts; try again after a pause. Nothing was written."""

    @property
    def is_over_quota(self) -> bool:
        """True if the cluster's storage quota is exceeded. Retrying then helps only after data was deleted, so the client does not."""
        return "quota_bytes" in self.details


class Forbidden(Refused):
    """The caller is no user of this cluster, or none of its roles allows this. Nothing happened."""


class TooLarge(QuorateError):
    """The request is over a size limit. Nothing was written."""


class Compacted(QuorateError):
    """That revision is no longer kept; read the present state and go on from its revision."""

    @property
    def revision(self) -> int:
        """The oldest revision that is still kept."""
        value = self.details.get("revision")
        return value if isinstance(value, int) else 0


class LeaseNotFound(QuorateError):
    """The lease has expired, was revoked, or was never granted."""


class BadRequest(QuorateError):
    """The request is malformed or impossible; repeating it will not help."""


class Unavailable(QuorateError):
    """No node that could answer was reached, or there is no leader. Nothing was written."""


class ChangeRefused(Refused):
    """The membership change or hand-over cannot be made now. Nothing was changed."""


class Uncertain(QuorateError):
    """The outcome is not known: it may have happened, or may still happen."""

    definite = False


class SessionExpired(QuorateError):
    """The session is no longer known; what was in flight under it may have happened."""

    definite = False


class ProtocolError(QuorateError):
    """The peer sent something that is not this protocol; the connection is closed."""


NEAREST = "nearest"
"""The detail with that code."""


def to_wire(error: QuorateError) -> list[object]:
    details = dict(error.details)
    if type(error).__module__ != __name__:
        above = next(kind for kind in type(error).__mro__ if kind.__module__ == __name__)
        details[NEAREST] = above.__name__ if above is not QuorateError else "Refused" if error.definite else "Uncertain"
    return [error.code, error.message, details]


def from_wire(body: object) -> QuorateError:
    """The error that a reply carries. One that is not known here becomes the nearest that is, or else an Uncertain that quotes it."""
    match body:
        case [str(code), str(message), dict(details), *_]:
            nearest = details.pop(NEAREST, None)
            kind = REGISTRY.get(code) or (REGISTRY.get(nearest) if isinstance(nearest, str) else None)
            if kind is not None:
                return kind(message, **{str(key): value for key, value in details.items()})
    return Uncertain(f"the node answered with an error this client does not know: {body!r}")
