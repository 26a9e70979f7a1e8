"""The exception hierarchy. The `definite` flag of an error determines whether the operation is safe to retry.

    QuorateError
    ├── definite: the operation had no effect and never will
    │   ├── Refused              a service refused the request; has retry_after if known
    │   │   ├── Overloaded       retry after a backoff
    │   │   ├── Forbidden        the caller is not authenticated or lacks the permission
    │   │   └── ChangeRefused    a membership change or leadership transfer is not possible now
    │   ├── NotLeader            send the request to details.leader instead
    │   ├── Superseded           a new leader overwrote the log entry
    │   ├── TooLarge             the request exceeds a limit
    │   ├── Compacted            the revision has been compacted
    │   ├── LeaseNotFound        the lease has expired, was revoked, or was never granted
    │   ├── BadRequest           the request is malformed or invalid; do not retry it
    │   ├── UnsupportedPlatform  the feature does not exist on this operating system
    │   └── Unavailable          there is no leader, or no node responded; nothing was sent
    └── not definite
        ├── Uncertain            the operation may have taken effect, or may still do so
        └── SessionExpired       requests that were in flight in the session may have taken effect

On the wire, an error is encoded as [code, message, details]. Only `to_wire` and `from_wire` depend on this format. An error that is defined
in another module also carries the code of its nearest base class above, for clients that do not know its own code.
"""

from collections.abc import Mapping
from math import ceil
from typing import ClassVar, NoReturn

Detail = str | int | float | bytes | bool | None
REGISTRY: dict[str, type[QuorateError]] = {}


class QuorateError(Exception):
    """The base class of all errors that Quorate raises to its callers.

    Args:
        message: A description of the error. The default is the docstring of the class.
        **details: Machine-readable facts about the error. They are available as the `details` attribute.
    """

    code: ClassVar[str] = "error"
    """The identifier of the error on the wire. For a subclass, it is the name of the class."""
    definite: ClassVar[bool] = True
    """True if the operation had no effect and never will. False if it may have taken effect or may still do so."""
    _is_own = False
    """True for Quorate's own refusals. Only an application's `Refused` promises that a whole saga step had no effect."""

    def __init_subclass__(cls, *, is_own: bool = False) -> None:
        cls._is_own = is_own  # An application's subclass does not inherit the mark.
        known = REGISTRY.get(cls.__name__)
        if known is not None and (known.__module__, known.__qualname__) != (cls.__module__, cls.__qualname__):
            # Errors are decoded by class name. If two classes shared a name, one would be decoded as the other.
            raise TypeError(
                f"cannot define {cls.__module__}.{cls.__qualname__}, because an error class with this name already exists: "
                f"{known.__module__}.{known.__qualname__}"
            )
        cls.code = cls.__name__
        REGISTRY[cls.code] = cls

    def __init__(self, message: str = "", /, **details: Detail) -> None:
        super().__init__(message or (type(self).__doc__ or type(self).__name__))
        self.details: Mapping[str, Detail] = details

    @property
    def message(self) -> str:
        """The description of the error, which is the same as `str(error)`."""
        return str(self)


class NotLeader(QuorateError):
    """This node is not the leader. Send the request to the leader instead. Nothing was written."""

    @property
    def leader(self) -> str | None:
        """The name of the leader, or None if the node does not know it."""
        value = self.details.get("leader")
        return value if isinstance(value, str) else None

    @property
    def address(self) -> str | None:
        """The client address of the leader as "host:port", or None if the node does not know it."""
        value = self.details.get("address")
        return value if isinstance(value, str) and value else None


class Superseded(QuorateError):
    """A new leader overwrote the log entry of this request. Nothing was written."""


class Refused(QuorateError):
    """The request was refused and had no effect."""

    @property
    def retry_after(self) -> float | None:
        """The number of seconds after which a retry may succeed, or None if that is unknown."""
        value = self.details.get("retry_after")
        return float(value) if isinstance(value, int | float) else None

    def headers(self) -> dict[str, str]:
        """Returns the headers for an HTTP response that reports this refusal.

        Returns:
            A `Retry-After` header with `retry_after` rounded up to whole seconds, or an empty dict if `retry_after` is None.
        """
        return {} if self.retry_after is None else {"Retry-After": str(ceil(self.retry_after))}


class Overloaded(Refused, is_own=True):
    """The node is overloaded. Retry after a short delay. Nothing was written."""

    @property
    def is_over_quota(self) -> bool:
        """True if the storage quota is exceeded. The client does not retry in that case, because data must be deleted first."""
        return "quota_bytes" in self.details


class Forbidden(Refused, is_own=True):
    """The caller is not a user of this cluster, or none of its roles permits the request. The request had no effect."""


class TooLarge(QuorateError):
    """The request exceeds a size limit. Nothing was written."""


class Compacted(QuorateError):
    """The revision has been compacted. Read the current state and continue from its revision."""

    @property
    def revision(self) -> int:
        """The oldest revision that is still available."""
        value = self.details.get("revision")
        return value if isinstance(value, int) else 0


class LeaseNotFound(QuorateError):
    """The lease has expired, was revoked, or was never granted."""


class BadRequest(QuorateError):
    """The request is malformed or invalid. Retrying it will not help."""


class UnsupportedPlatform(QuorateError):
    """The feature does not exist on this operating system. For example, Windows cannot run a node. The message names an alternative."""


class Unavailable(QuorateError):
    """The cluster has no leader, or no node that could serve the request was reachable. Nothing was written."""


class ChangeRefused(Refused, is_own=True):
    """The membership change or leadership transfer is not possible now. Nothing was changed."""


class Uncertain(QuorateError):
    """The outcome is unknown. The operation may have taken effect, or may still do so."""

    definite = False


class SessionExpired(QuorateError):
    """The session has expired. Requests that were in flight in the session may have taken effect."""

    definite = False


class ProtocolError(QuorateError):
    """The peer sent data that violates the protocol, so the connection was closed."""


BASE_CODE_DETAIL = "nearest"
"""The key in an error's `details` that holds the code of the error's nearest base class. Only the classes defined in this module count as
base classes.
"""


def own_refusal(message: str, /, **details: Detail) -> Refused:
    """Returns a `Refused` that is marked as Quorate's own. Subclasses of `Refused` are marked with `is_own=True` instead."""
    return _marked(Refused(message, **details), is_own=True)


def is_application_refusal(error: BaseException | None) -> bool:
    """Returns True if the application has created this `Refused`. Quorate's own refusals concern only one call, such as that for a lock."""
    return isinstance(error, Refused) and not error._is_own


def recreated(error: QuorateError, message: str = "") -> QuorateError:
    """Returns a copy of an error without its traceback, optionally with another message."""
    return _marked(type(error)(message or error.message, **error.details), is_own=error._is_own)


def _marked[E: QuorateError](error: E, *, is_own: bool) -> E:
    vars(error)["_is_own"] = is_own
    return error


def add_note(error: BaseException, note: str) -> None:
    """Adds a note to an application's exception. Unlike the method `add_note`, it also works if the exception is a frozen dataclass."""
    vars(error)["__notes__"] = [*getattr(error, "__notes__", ()), note]


def to_wire(error: QuorateError) -> list[object]:
    details = dict(error.details)
    if type(error).__module__ != __name__:
        above = next(kind for kind in type(error).__mro__ if kind.__module__ == __name__)
        details[BASE_CODE_DETAIL] = above.__name__ if above is not QuorateError else "Refused" if error.definite else "Uncertain"
    return [error.code, error.message, details]


def from_wire(body: object) -> QuorateError:
    """Decodes the error in a response.

    An error with an unknown code is decoded as its nearest known base class. If no base class is known either, the result is an `Uncertain`
    error whose message quotes the response.
    """
    match body:
        case [str(code), str(message), dict(details), *_]:
            nearest = details.pop(BASE_CODE_DETAIL, None)
            kind = REGISTRY.get(code) or (REGISTRY.get(nearest) if isinstance(nearest, str) else None)
            if kind is not None:
                return _marked(kind(message, **{str(key): value for key, value in details.items()}), is_own=True)
    return Uncertain(f"the node responded with an error that this client does not recognize: {body!r}")


class WrongStatement:
    """A stand-in for the `__exit__` or `__aexit__` method that a class lacks. It explains the mistake instead of Python's TypeError.

    A `with` statement looks this method up first. A stand-in for the other method too would make the class an `AbstractContextManager`.
    The method still does not exist for `hasattr`, because the error is also an AttributeError.
    """

    class Error(TypeError, AttributeError):
        pass

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise self.Error(f"this {owner.__name__} {self._advice}")


NEEDS_ASYNC_WITH = WrongStatement("belongs to the asyncio API; use `async with`, or import it from `quorate.sync` for synchronous code")
