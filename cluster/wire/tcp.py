"""TCP: addresses as people write them, names and what they resolve to, connecting, and connections whose other end is gone.

The rule: a look-up has a thread of its own, which nothing waits for at exit. A name server that does not answer occupies such a
thread for half a minute; in the threads that asyncio and libuv share it would hold up every other look-up, and the end of the process.

A machine that loses power sends no FIN, and a partition lets none through. Without `end_if_silent` such a connection stays open for a
quarter of an hour with what it holds, and a peer that came back is written to on it in vain.
"""

import asyncio
import re
import socket
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar, cast

from aiohappyeyeballs import start_connection

from quorate.clock import monotonic
from quorate.forks import call_in_forked_child

NEXT_ADDRESS_S = 0.25
"""The next address of a name is tried while the one before it has been silent for so long: RFC 8305, section 8."""
LOOKUP_S_MAX = 5.0
"""After this a look-up counts as failed and the next one asks anew: the name may be back long before the resolver gives up."""
LOOKUPS_MAX = 256
"""Look-ups at the same time, those given up included; far more than any cluster needs."""
SILENT = "the name server does not answer"
PROBE_COUNT = 3
"""Unanswered probes after which the kernel closes a connection."""

SocketAddress = tuple[str, int] | tuple[str, int, int, int]
Address = tuple[socket.AddressFamily, socket.SocketKind, int, str, SocketAddress]
"""As `socket.getaddrinfo` gives it."""
Resolve = Callable[[str, int], Awaitable[Sequence[Address]]]
AnyProtocol = TypeVar("AnyProtocol", bound=asyncio.BaseProtocol)
Connect = Callable[[Callable[[], AnyProtocol], Sequence[Address]], Awaitable[tuple[asyncio.Transport, AnyProtocol]]]
"""As `connect`: another one brings a client to its nodes by another way than TCP."""


def split_address(address: str) -> tuple[str, int]:
    """ "host:port" or "[v6]:port"; ValueError says what is wrong."""
    host, separator, port = address.rpartition(":")
    if not separator or not port.isdecimal() or len(port) > 20 or not 0 <= int(port) <= 65535:
        raise ValueError(f"an address is host:port with a port of 0 to 65535, not {address!r}")
    return host.strip("[]") or "0.0.0.0", int(port)


def join_address(host: str, port: int) -> str:
    """The text that `split_address` takes."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def checked_host(host: str) -> str:
    """In lower case. ValueError if it is none."""
    if not re.fullmatch(r"[A-Za-z0-9._-]+|[0-9A-Fa-f.]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*", host):
        raise ValueError(f'a host is a name or an address without a port, like "quorate.example.com", not {host!r:.80}')
    return host.lower()


class NotResolved(OSError):
    """The name has no address, or the name server cannot be asked."""


class _LookUps:
    """Those under way, for all event loops of this process. Whoever asks for a name that is being looked up waits for the same answer."""

    def __init__(self) -> None:
        self._latest: dict[str, tuple[Future[list[Address]], float]] = {}
        """With the time at which each began."""
        self._unfinished: set[Future[list[Address]]] = set()
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        """A forked child has none of the threads."""
        self._latest.clear()
        self._unfinished.clear()

    def begin(self, host: str) -> "Future[list[Address]]":
        """The addresses, with port 0."""
        running, began_s = self._latest.get(host, (None, 0.0))
        if running is not None and monotonic() - began_s < LOOKUP_S_MAX:
            return running
        if len(self._unfinished) >= LOOKUPS_MAX:
            raise NotResolved(f"{LOOKUPS_MAX} other names are being looked up already")
        answer: Future[list[Address]] = Future()
        answer.set_running_or_notify_cancel()  # several may wait for it: none of them can cancel it for the others
        self._latest[host] = answer, monotonic()
        self._unfinished.add(answer)
        try:
            threading.Thread(target=self._look_up, args=(host, answer), name=f"look-up of {host}", daemon=True).start()
        except RuntimeError as error:
            self._end(host, answer)
            raise NotResolved(str(error)) from None
        return answer

    def _end(self, host: str, answer: "Future[list[Address]]") -> None:
        self._unfinished.discard(answer)
        if self._latest.get(host, (None,))[0] is answer:
            self._latest.pop(host, None)

    def _look_up(self, host: str, answer: "Future[list[Address]]") -> None:
        try:
            found = cast(list[Address], socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM))
        except Exception as error:
            self._end(host, answer)
            answer.set_exception(NotResolved(error.strerror or str(error)) if isinstance(error, OSError) else error)
        else:
            self._end(host, answer)
            answer.set_result(found)


_look_ups = _LookUps()


async def resolve(host: str, port: int) -> Sequence[Address]:
    """The addresses of a host; at once if it is one itself. NotResolved, also if that takes longer than LOOKUP_S_MAX; ValueError for
    what cannot be a name."""
    if numeric := _numeric(host, port):
        return numeric
    try:
        async with asyncio.timeout(LOOKUP_S_MAX):
            return _with_port(await asyncio.wrap_future(_look_ups.begin(host)), port)
    except TimeoutError:
        raise NotResolved(SILENT) from None


async def hosts_to_listen_on(host: str, resolve: Resolve = resolve) -> list[str]:
    """The addresses of a host of this machine, IPv4 first. NotResolved."""
    addresses = sorted(await resolve(host, 0), key=lambda address: address[0] != socket.AF_INET)
    return list(dict.fromkeys(_host_of(address) for address in addresses))


async def connect(make_protocol: Callable[[], AnyProtocol], addresses: Sequence[Address]) -> tuple[asyncio.Transport, AnyProtocol]:
    """A connection to the first of these addresses that takes one. OSError if none does; the caller limits the time."""
    loop = asyncio.get_running_loop()
    if len(addresses) == 1:
        return await loop.create_connection(make_protocol, _host_of(addresses[0]), addresses[0][4][1])
    return await loop.create_connection(make_protocol, sock=await connect_socket(addresses))


async def connect_socket(addresses: Sequence[Address]) -> socket.socket:
    """As `connect`, without a protocol."""
    try:
        return await start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_S)
    except RuntimeError as error:  # of uvloop
        raise OSError(str(error)) from None


def connect_blocking(host: str, port: int, timeout_s: float) -> socket.socket:
    """For code without an event loop: each address in turn has its share of the time. OSError."""
    deadline = monotonic() + timeout_s
    try:
        addresses = _numeric(host, port) or _with_port(_look_ups.begin(host).result(timeout_s), port)
    except TimeoutError:
        raise NotResolved(SILENT) from None
    for left in range(len(addresses), 0, -1):
        try:
            at = _host_of(addresses[-left]), port
            return socket.create_connection(at, timeout=max(0.001, deadline - monotonic()) / left)
        except OSError:
            if left == 1:
                raise
    raise NotResolved("the name has no address")


def _numeric(host: str, port: int) -> Sequence[Address]:
    """The address, if the host is given by one; nothing is looked up."""
    try:
        return cast(list[Address], socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    except socket.gaierror:
        return ()


def _host_of(address: Address) -> str:
    """Its text, with the interface that a link-local address needs."""
    at = address[4]
    return f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else at[0]


def _with_port(addresses: Sequence[Address], port: int) -> Sequence[Address]:
    return [(family, kind, protocol, name, _at_port(at, port)) for family, kind, protocol, name, at in addresses]


def _at_port(address: SocketAddress, port: int) -> SocketAddress:
    return (address[0], port) if len(address) == 2 else (address[0], port, address[2], address[3])


def descriptor(transport: asyncio.BaseTransport) -> int:
    """The number of the open file that this connection is; -1 if it is none."""
    connection = transport.get_extra_info("socket")
    return -1 if connection is None else int(connection.fileno())


def end_if_silent(transport: asyncio.BaseTransport, after_s: int) -> None:
    """Let the kernel close the connection once the other side has acknowledged nothing for about `after_s` seconds."""
    connection = transport.get_extra_info("socket")
    if connection is None:
        return
    with suppress(OSError):  # it is closed already, and its owner is about to be told
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        # Linux; elsewhere the system's own times hold.
        for name, value in (
            ("TCP_KEEPIDLE", after_s),
            ("TCP_KEEPINTVL", max(1, after_s // PROBE_COUNT)),
            ("TCP_KEEPCNT", PROBE_COUNT),
            ("TCP_USER_TIMEOUT", after_s * 1_000),
        ):
            option = getattr(socket, name, None)
            if option is not None:
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
