"""TCP support: address parsing, name resolution, connecting, and detection of dead connections.

Each DNS lookup runs in its own daemon thread, because an unresponsive DNS server blocks a thread for half a minute. In the shared thread
pools of asyncio and libuv, a blocked thread would delay all other lookups and the exit of the process.

A machine that loses power sends no FIN, and a network partition drops the FIN. Without `set_keepalive`, such a dead connection would keep
its resources for a quarter of an hour. Data would still be written to the dead connection even after the peer had recovered.
"""

import asyncio
import re
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import cast

from aiohappyeyeballs import start_connection

from quorate.clock import monotonic
from quorate.forks import call_in_forked_child

NEXT_ADDRESS_S = 0.25
"""The delay before trying a host's next address while the previous attempt is still pending (RFC 8305, section 8)."""
FINISHING_ITERATIONS = 20
"""The number of iterations of the event loop that an overdue connection attempt still gets. A busy process can need seconds to notice that
an attempt has succeeded. If it started again instead, it would stay busy and never connect.
"""
NEXT_ATTEMPT_S, ATTEMPTS_MAX = 0.3, 3
"""The delay before another connection attempt starts beside those that have had no answer, and their maximum number. The kernel repeats a
lost SYN only after one, three and seven seconds, which would prolong an outage.
"""
LOOKUP_S_MAX = 5.0
"""The timeout of a DNS lookup. After a timeout, the next connection attempt starts a new lookup, because the name might become resolvable
long before the system resolver gives up.
"""
LOOKUPS_MAX = 256
"""The maximum number of concurrent lookups, including those that have timed out. It is far more than any cluster needs."""
DNS_TIMEOUT = "the DNS server is not responding"
UNSENT_BYTES_MAX = 256 << 10
"""The data that the kernel holds for a client beyond what is in transit. It would otherwise take megabytes of a container's memory."""
KEEPALIVE_IDLE_S = 15
"""The longest idle time before a keepalive probe. Firewalls and load balancers forget idle connections, some after only 30 s."""
KEEPALIVE_TIMEOUT_S = 60
"""How long the other end of a client's connection can acknowledge nothing before the kernel closes it. That frees the client's connection
slot, its watches and its unsent responses.
"""
PROBES_PER_IDLE_TIME = 3

SocketAddress = tuple[str, int] | tuple[str, int, int, int]
Address = tuple[socket.AddressFamily, socket.SocketKind, int, str, SocketAddress]
"""An entry in the result of `socket.getaddrinfo`."""
Resolve = Callable[[str, int], Awaitable[Sequence[Address]]]
type Connect[AnyProtocol: asyncio.BaseProtocol] = Callable[
    [Callable[[], AnyProtocol], Sequence[Address]], Awaitable[tuple[asyncio.Transport, AnyProtocol]]
]
"""The signature of `connect`. A function with this signature can replace `connect`, for example to connect a client to its nodes without
TCP.
"""


def split_address(address: str) -> tuple[str, int]:
    """Parses "host:port" or "[v6]:port". Raises ValueError if the address is invalid."""
    host, separator, port = address.rpartition(":")
    if not separator or not port.isdecimal() or len(port) > 20 or not 0 <= int(port) <= 65535:
        raise ValueError(f"an address must be host:port with a port from 0 to 65535, got {address!r}")
    return host.strip("[]") or "0.0.0.0", int(port)


def join_address(host: str, port: int) -> str:
    """Formats an address in the form that `split_address` accepts."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def checked_host(host: str) -> str:
    """Validates a host and returns it in lower case. Raises ValueError if it is invalid."""
    if not re.fullmatch(r"[A-Za-z0-9._-]+|[0-9A-Fa-f.]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*", host):
        raise ValueError(f'a host must be a name or an IP address without a port, such as "quorate.example.com", got {host!r:.80}')
    return host.lower()


class NotResolved(OSError):
    """The host name has no address, or the DNS server is unreachable."""


class _Lookups:
    """The DNS lookups in progress, shared by all event loops in this process. Concurrent requests for the same name share one lookup."""

    def __init__(self) -> None:
        self._latest: dict[str, tuple[Future[list[Address]], float]] = {}
        """The latest lookup for each host, and its start time."""
        self._unfinished: set[Future[list[Address]]] = set()
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        """Discards all lookups in a forked child, where their threads do not exist."""
        self._latest.clear()
        self._unfinished.clear()

    def begin(self, host: str) -> Future[list[Address]]:
        """Starts a DNS lookup, or joins one that is already in progress. The returned future yields the addresses, each with port 0."""
        running, began_s = self._latest.get(host, (None, 0.0))
        if running is not None and monotonic() - began_s < LOOKUP_S_MAX:
            return running
        if len(self._unfinished) >= LOOKUPS_MAX:
            raise NotResolved(f"cannot resolve {host!r:.80}: {LOOKUPS_MAX} other DNS lookups are already in progress")
        lookup: Future[list[Address]] = Future()
        lookup.set_running_or_notify_cancel()  # The future is shared, so one waiter must not be able to cancel it for the others.
        self._latest[host] = lookup, monotonic()
        self._unfinished.add(lookup)
        try:
            threading.Thread(target=self._look_up, args=(host, lookup), name=f"lookup of {host}", daemon=True).start()
        except RuntimeError as error:
            self._end(host, lookup)
            raise NotResolved(str(error)) from None
        return lookup

    def _end(self, host: str, lookup: Future[list[Address]]) -> None:
        self._unfinished.discard(lookup)
        if self._latest.get(host, (None,))[0] is lookup:
            self._latest.pop(host, None)

    def _look_up(self, host: str, lookup: Future[list[Address]]) -> None:
        try:
            found = cast(list[Address], socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM))
        except Exception as error:
            self._end(host, lookup)
            lookup.set_exception(NotResolved(error.strerror or str(error)) if isinstance(error, OSError) else error)
        else:
            self._end(host, lookup)
            lookup.set_result(found)


_lookups = _Lookups()


async def resolve(host: str, port: int) -> Sequence[Address]:
    """Resolves a host to its addresses. A numeric address is returned immediately.

    Raises NotResolved if the lookup fails or exceeds LOOKUP_S_MAX, and ValueError if `host` is not a valid name.
    """
    if numeric := _numeric(host, port):
        return numeric
    try:
        async with asyncio.timeout(LOOKUP_S_MAX):
            return _with_port(await asyncio.wrap_future(_lookups.begin(host)), port)
    except TimeoutError:
        raise NotResolved(DNS_TIMEOUT) from None


async def hosts_to_listen_on(host: str, resolve: Resolve = resolve) -> list[str]:
    """Resolves a local host name to the addresses to listen on, with IPv4 first. Raises NotResolved if the lookup fails."""
    addresses = sorted(await resolve(host, 0), key=lambda address: address[0] != socket.AF_INET)
    return list(dict.fromkeys(_host_of(address) for address in addresses))


async def connect[AnyProtocol: asyncio.BaseProtocol](
    make_protocol: Callable[[], AnyProtocol], addresses: Sequence[Address]
) -> tuple[asyncio.Transport, AnyProtocol]:
    """Connects to the first address that accepts a connection. Raises OSError if none does. The caller must apply a timeout."""
    loop = asyncio.get_running_loop()
    if len(addresses) != 1:
        return await loop.create_connection(make_protocol, sock=await connect_socket(addresses))
    made: list[tuple[asyncio.Transport, AnyProtocol]] = []
    attempt = partial(loop.create_connection, lambda: _FirstConnection(make_protocol, made), _host_of(addresses[0]), addresses[0][4][1])
    await _first_attempt_to_end(attempt, lambda unused: unused[0].abort())
    return made[0]


class _FirstConnection[AnyProtocol: asyncio.BaseProtocol](asyncio.Protocol):
    """Passes the first of several concurrent connections to the real protocol, and closes the others."""

    def __init__(self, make_protocol: Callable[[], AnyProtocol], made: list[tuple[asyncio.Transport, AnyProtocol]]) -> None:
        self._make_protocol = make_protocol
        self._made = made

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._made:
            transport.close()
            return
        protocol = self._make_protocol()
        self._made.append((cast(asyncio.Transport, transport), protocol))
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


async def connect_socket(addresses: Sequence[Address]) -> socket.socket:
    """Connects to the first address that accepts a connection, and returns the connected socket. Raises OSError if no address accepts."""
    try:
        return await _first_attempt_to_end(partial(start_connection, addresses, happy_eyeballs_delay=NEXT_ADDRESS_S), socket.socket.close)
    except RuntimeError as error:  # uvloop raises RuntimeError here.
        raise OSError(str(error)) from None


async def _first_attempt_to_end[T](attempt: Callable[[], Coroutine[object, object, T]], discard: Callable[[T], None]) -> T:
    """Starts an attempt every NEXT_ATTEMPT_S, and returns the outcome of the first one that ends. `discard` closes any other result."""

    def on_abandoned(task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is None:
            discard(task.result())

    def abandon(task: asyncio.Task[T]) -> None:
        task.cancel()
        task.add_done_callback(on_abandoned)

    attempts: list[asyncio.Task[T]] = []
    try:
        while not any(each.done() for each in attempts):
            if len(attempts) == ATTEMPTS_MAX:
                abandon(attempts.pop(1))  # The first attempt stays, because it is the one to succeed if the path is merely long.
            attempts.append(asyncio.create_task(attempt()))
            await asyncio.wait(attempts, timeout=NEXT_ATTEMPT_S, return_when=asyncio.FIRST_COMPLETED)
            for _ in range(FINISHING_ITERATIONS):
                if not any(each.done() for each in attempts):
                    await asyncio.sleep(0)
        return attempts.pop([each.done() for each in attempts].index(True)).result()
    finally:
        while attempts:
            abandon(attempts.pop())


def connect_blocking(host: str, port: int, timeout_s: float) -> socket.socket:
    """Connects without an event loop. The addresses are tried one after another, and each attempt gets a share of the timeout. Raises
    OSError on failure.
    """
    deadline = monotonic() + timeout_s
    try:
        addresses = _numeric(host, port) or _with_port(_lookups.begin(host).result(timeout_s), port)
    except TimeoutError:
        raise NotResolved(DNS_TIMEOUT) from None
    for left in range(len(addresses), 0, -1):
        try:
            at = _host_of(addresses[-left]), port
            return socket.create_connection(at, timeout=max(0.001, deadline - monotonic()) / left)
        except OSError:
            if left == 1:
                raise
    raise NotResolved(f"the host name {host!r:.80} did not resolve to any IP address")


def _numeric(host: str, port: int) -> Sequence[Address]:
    """Parses a numeric address without a DNS lookup. The result is empty if `host` is a name."""
    try:
        return cast(list[Address], socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    except socket.gaierror:
        return ()


def _host_of(address: Address) -> str:
    """Returns the host of an address as text. For a link-local address, the text includes the interface."""
    at = address[4]
    return f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else at[0]


def _with_port(addresses: Sequence[Address], port: int) -> Sequence[Address]:
    return [(family, kind, protocol, name, _at_port(at, port)) for family, kind, protocol, name, at in addresses]


def _at_port(address: SocketAddress, port: int) -> SocketAddress:
    return (address[0], port) if len(address) == 2 else (address[0], port, address[2], address[3])


def descriptor(transport: asyncio.BaseTransport) -> int:
    """Returns the file descriptor of a connection, or -1 if it has none."""
    connection = transport.get_extra_info("socket")
    return -1 if connection is None else int(connection.fileno())


def peer_name(transport: asyncio.BaseTransport | None) -> str:
    """Returns the address of the other end of a connection, or "unknown" if it has none."""
    name = transport.get_extra_info("peername") if transport else None
    return join_address(name[0], name[1]) if isinstance(name, tuple) else "unknown"


def set_keepalive(transport: asyncio.BaseTransport, after_s: int = KEEPALIVE_TIMEOUT_S) -> None:
    """Applies `keep_alive` to the socket of a transport, if it has one."""
    if (connection := transport.get_extra_info("socket")) is not None:
        keep_alive(connection, after_s)


def keep_alive(connection: socket.socket, after_s: int = KEEPALIVE_TIMEOUT_S) -> None:
    """Makes the kernel probe an idle connection, and close it once the peer has acknowledged nothing for about `after_s` seconds."""
    idle_s = min(after_s, KEEPALIVE_IDLE_S)
    interval_s = max(1, idle_s // PROBES_PER_IDLE_TIME)
    with suppress(OSError):  # The connection is already closed, and its owner is about to be notified.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        # Only Linux has TCP_USER_TIMEOUT. Other systems apply their own timeout while sent data is unacknowledged.
        for name, value in (
            ("TCP_KEEPIDLE", idle_s),
            ("TCP_KEEPALIVE", idle_s),  # This is the name of TCP_KEEPIDLE on macOS.
            ("TCP_KEEPINTVL", interval_s),
            ("TCP_KEEPCNT", max(PROBES_PER_IDLE_TIME, (after_s - idle_s) // interval_s)),
            ("TCP_USER_TIMEOUT", after_s * 1_000),
        ):
            option = getattr(socket, name, None)
            if option is not None:
                connection.setsockopt(socket.IPPROTO_TCP, option, value)


def limit_unsent(transport: asyncio.BaseTransport) -> None:
    """Applies UNSENT_BYTES_MAX to a connection, where the system supports it."""
    connection, option = transport.get_extra_info("socket"), getattr(socket, "TCP_NOTSENT_LOWAT", None)
    if connection is not None and option is not None:
        with suppress(OSError):  # The connection is already closed, or does not use TCP.
            connection.setsockopt(socket.IPPROTO_TCP, option, UNSENT_BYTES_MAX)
