"""The definition of an RPC method, and the interface that authorizes its calls."""

from collections.abc import Callable, Iterable, Sequence
from inspect import iscoroutinefunction
from typing import NamedTuple, Protocol

from quorate.cluster.wire.permissions import RequiredPermissions


class Method(NamedTuple):
    """The definition of an RPC method that a service provides.

    Example:
        ```python
        def echo(connection, request_id, text):
            connection.reply(request_id, text)

        methods = {"echo": Method(echo, (str,), needs=ANY_USER)}
        ```
    """

    handler: Callable[..., object]
    """The function that handles a request, called as `handler(connection, request_id, *params)`. It must either raise a `QuorateError` or
    respond exactly once with `connection.reply` or `connection.fail`. It can respond after it has returned, but must not be an `async def`.
    """
    types: tuple[type, ...]
    """The exact type of each parameter. A request with other types is rejected with `BadRequest`."""
    needs: RequiredPermissions | None = None
    """The permissions that a caller must have, as a tuple or as a function of the parameters. A node refuses to start if this is `None`."""
    claim: Callable[..., list[object]] | None = None
    """An optional function that records the calling user as the owner of whatever the request creates. It is called as `claim(owner,
    *params)` and returns the rewritten parameters for the handler.
    """
    written_key: Callable[..., tuple[str, bytes] | None] | None = None
    """An optional fast path for authorization, called as `written_key(owner, *params)`. The function returns a (group, key) pair if the
    request does nothing but write that one key and does not need the `claim` function. Otherwise the function returns `None`.
    """


def mistake_in(method: Method) -> str:
    """Describes what is wrong with the declaration of a method, or returns an empty string."""
    if method.needs is None:
        return "does not specify who may call it; pass the `needs` argument when creating the Method"
    if iscoroutinefunction(method.handler):
        return "has an `async def` handler; use a plain function that passes its coroutine to `node.answer`"
    if not isinstance(method.types, tuple) or not all(isinstance(each, type) for each in method.types):
        return f"needs a tuple with the class of each parameter, such as (str, int), got {method.types!r}"
    return ""


class ExtendedTypes(tuple[type, ...]):
    """The parameter types of a method whose last parameters are optional."""

    older: list[tuple[type, ...]]

    def __new__(cls, first: tuple[type, ...], *added: type) -> ExtendedTypes:
        types = super().__new__(cls, first + added)
        types.older = [first + added[:count] for count in range(len(added))]
        return types


class Caller(Protocol):
    """The interface through which a connection authorizes its client's requests when access control is enabled."""

    owner: bytes
    """The opaque tag that identifies the client's user as the owner of leases and sessions. It is empty for an anonymous client."""

    def admit(self, name: str, method: Method, params: list[object]) -> Sequence[object]:
        """Authorizes a request and returns the parameters for the handler. Raises a QuorateError if the request is denied."""

    def may_write_unchecked(self, group: str, keys: Iterable[bytes | None]) -> bool:
        """Returns True if `admit` would allow a write to each of the keys without auditing or rate-limiting it. None stands for a write
        that is not a simple write of one key.
        """

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        """Returns True if the client is allowed to read the key `start` or, if `end` is given, all keys in [start, end)."""
