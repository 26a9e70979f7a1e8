"""The interface between the transports of the etcd port (gRPC and JSON) and the code that serves the API.

A transport decodes requests, encodes responses and enforces the bounds of a connection. It knows nothing about keys or users.
"""

import asyncio
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from mypy_extensions import mypyc_attr

from quorate.cluster.etcd.messages import Message, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.wire.budgets import Account

if TYPE_CHECKING:
    from quorate.cluster.wire.permissions import Permission

_MS_PER_UNIT = {b"H": 3_600_000, b"M": 60_000, b"S": 1_000, b"m": 1, b"u": 1e-3, b"n": 1e-6}
_TIMEOUT_DIGITS_MAX: Final = 8
JSON, TEXT = "Content-Type: application/json", "Content-Type: text/plain; charset=utf-8"
WAITING_METHODS: Final = frozenset({"Lock", "Campaign"})
"""The methods that have a single response, but can wait for it indefinitely."""


def timeout_ms(value: bytes) -> float | None:
    """Parses the value of the grpc-timeout header, such as b"5S". Returns None if it is malformed."""
    digits, ms_per_unit = value[:-1], _MS_PER_UNIT.get(value[-1:])
    return int(digits) * ms_per_unit if ms_per_unit and digits.isdigit() and len(digits) <= _TIMEOUT_DIGITS_MAX else None


@mypyc_attr(allow_interpreted_subclasses=True)
class Peer:
    """One client connection."""

    transport: asyncio.Transport
    unsent: Account
    """The memory of the responses that the client has not read."""
    at_end: list[Callable[[], None]]
    """Callbacks that run once when the connection has closed."""

    @abstractmethod
    def close(self, reason: str) -> None:
        """Closes the connection, which cancels its calls."""

    def announce_stop(self) -> None:
        """Asks the client to make further calls elsewhere. Calls that are already on their way are still served."""

    @property
    def is_busy(self) -> bool:
        """True while a call is unfinished."""
        return False


class Caller(Protocol):
    """The user of a call, when access control is on."""

    @property
    def owner(self) -> bytes:
        """The tag that marks the user's leases. It is empty for an anonymous caller in `observe` mode."""

    def require(self, needs: list[Permission]) -> None:
        """Authorizes, audits and rate-limits one request. Raises a `QuorateError` or an `RpcError` if the request is refused."""

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        """Returns True if the user may read the range, or the key `start` if `end` is None."""


@mypyc_attr(allow_interpreted_subclasses=True)
class EtcdCall:
    """One call of a method.

    The server ends every call with `finish` or `fail`, even a cancelled one. Until then, the call counts against the limit of its
    connection, so a client cannot start unbounded work by cancelling calls. Anything that is sent on a cancelled or ended call is dropped.
    """

    __slots__ = ("_reserved_bytes", "caller", "headers", "is_open", "method", "on_cancel", "peer")

    def __init__(self, peer: Peer, method: Method, headers: Mapping[bytes, bytes]) -> None:
        self.peer = peer
        self._reserved_bytes = 0
        self.method = method
        self.headers = headers
        """The gRPC metadata, or its equivalent in the HTTP headers of a JSON request. The names are in lower case."""
        self.caller: Caller | None = None
        self.is_open = True
        """False once the call has ended or was cancelled."""
        self.on_cancel: Callable[[], object] | None = None
        """Called once if the client cancels the call, its deadline passes, a request is invalid, or the connection closes."""

    @property
    def has_client_ended(self) -> bool:
        """True if the client is known to send no further request."""
        return False

    @abstractmethod
    async def receive(self) -> list[Message]:
        """Waits for requests of a method that streams them, and returns a bounded number. Returns an empty list once the client has ended
        its side. A client cannot get far ahead of this method, because of flow control.
        """

    @property
    @abstractmethod
    def has_room(self) -> bool:
        """False while the client is too far behind in reading responses, or the node has no memory for more. It is always True once the
        call is no longer open.

        For a method with a single response, it promises room only for a small one. A large one needs `reserve`.
        """

    def reserve(self, size_bytes: int) -> bool:
        """Raises the memory that is set aside for building and encoding a large response to `size_bytes`, or returns False."""
        missing_bytes = max(0, size_bytes - self._reserved_bytes)
        if not self.is_open or (missing_bytes and not self.peer.unsent.take_spare(missing_bytes)):
            return False
        self._reserved_bytes += missing_bytes
        return True

    def _end_reservation(self) -> None:
        self.peer.unsent.release(self._reserved_bytes)
        self._reserved_bytes = 0

    @abstractmethod
    def when_room(self, callback: Callable[[], None]) -> None:
        """Runs `callback` once, when `has_room` has become True. It is never run from within `send`, `finish` or this method."""

    @abstractmethod
    def send(self, response: Message, *, is_large: bool = False) -> None:
        """Sends one response of a method that streams them, even if there is no room.

        A response is normally encoded at once, so the caller may then change and reuse it. If `is_large` is true, the transport takes over
        the response and encodes it in slices, so that the event loop is not blocked. The order of responses is kept in either case.
        """

    @abstractmethod
    def finish(self, response: Message = None, *, is_large: bool = False) -> None:
        """Ends the call successfully, after sending `response` if it is given. See `send` for `is_large`."""

    @abstractmethod
    def fail(self, error: RpcError) -> None:
        """Ends the call with an error, after the responses that were already sent."""


class PeerObserver(Protocol):
    """Is notified of the events of a connection that access control needs to know, although they are not calls."""

    def on_connected(self, peer: Peer) -> None:
        """Is called before the first call of a connection."""

    def on_refused(self, peer: Peer, reason: str) -> None:
        """Is called when a JSON request is refused because of its Host or Origin header."""


class Page(NamedTuple):
    """A complete HTTP response."""

    status: int
    body: bytes
    headers: str = JSON


class Api(Protocol):
    """What the transports serve."""

    handled_counts: defaultdict[tuple[str, Code], int]
    """The number of ended calls by method name and status. A transport counts each call once, when `is_open` becomes False."""

    def serve(self, call: EtcdCall, request: Message) -> None:
        """Starts to serve a call, and never raises an exception. `request` is None if the method streams its requests."""

    def page(self, path: str, query: Mapping[str, list[str]]) -> Page | None:
        """Returns the response to a GET request, such as a probe, or None if there is no such path."""
