"""One connection through the proxy: the accepted connection, the connection to the destination, and a pipe each way between them.

The rules: the first frame of a peer connection names (source, destination) and must match the port. The proxy connects to the destination
when the first frame for it is due, so that behind a cut it sees no connection at all. When one side closes, the pipe closes the other after
the frames in flight, unless a fault prevents that."""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, cast

from quorate.clock import PreciseTiming
from quorate.cluster.security.tls.names import Certificate, certificate_of
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.rpc import RESPONSE, WRITE_HIGH_WATER, pack
from quorate.cluster.wire.tcp import Connect, connect, end_if_silent, resolve, split_address
from quorate.errors import BadRequest, to_wire
from quorate.testkit.proxy.framing import ENCRYPTED, Frame, Framer, NotFrames
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.pipe import Pipe

DIAL_S_MAX = 2.0
"""A destination that does not answer in this time is down; the source's connection is closed, and it retries by itself."""
PEER_SILENT_S = 10
"""A side that acknowledges nothing for so long is gone."""
HELLO_SOURCE, HELLO_DESTINATION, HELLO_INCARNATION, HELLO_STORAGE = 2, 3, 4, 5
"""Places in the parameters of hello (cluster/peers/hello.py)."""
PROBE = "proxy.probe"
"""The method of the first frame on a connection that probes a link."""
_NO_LINGER = struct.pack("ii", 1, 0)


class LinkTls(NamedTuple):
    """The proxy accepts as the destination, and connects as the source."""

    source: NodeTls
    destination: NodeTls


@dataclass(eq=False)
class Route:
    """Where relays connect to: from `forward.pair[0]` to `forward.pair[1]` at the address `upstream`, with the answers on `backward`."""

    upstream: str
    forward: Link
    backward: Link
    framer: Callable[[], Framer]
    reply_framer: Callable[[], Framer]
    is_of_peers: bool
    tls: LinkTls | None = None
    refusals: int = 0
    failed_dials: int = 0
    last_problem: str = ""

    @property
    def name(self) -> str:
        return self.forward.name

    def refused(self, because: str) -> None:
        self.refusals += 1
        self.last_problem = because
        self.forward.events.add("refused", link=self.name, because=because)

    def unreachable(self, error: BaseException) -> None:
        self.failed_dials += 1
        self.last_problem = f"{self.upstream}: {getattr(error, 'strerror', None) or error or 'no answer in time'}"
        self.forward.events.add("unreachable", link=self.name, because=self.last_problem)


class End(asyncio.Protocol):
    """One side. `into` is the pipe that its bytes enter, `out_of` the one that writes to it."""

    into: Pipe
    out_of: Pipe

    def __init__(self, relay: "Relay", framer: Framer) -> None:
        self._relay = relay
        self._framer = framer
        self._transport: asyncio.Transport | None = None
        self._paused = False
        self._ended = False
        self.certificate: Certificate | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_WATER)
        self.certificate = certificate_of(transport)
        end_if_silent(transport, PEER_SILENT_S)
        if self._ended:
            self.reset()

    def data_received(self, data: bytes) -> None:
        try:
            frames = self._framer.feed(data)
        except NotFrames as problem:
            self._relay.reset_both(f"{problem}")
            return
        if frames:
            self._relay.received(self, frames)

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self.out_of.resumed()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._ended = True
        self._relay.ended(self)

    # Called by pipes.

    @property
    def is_gone(self) -> bool:
        return self._ended

    @property
    def writable(self) -> bool:
        return self._transport is not None and not self._paused and not self._transport.is_closing()

    def want(self) -> None:
        if self._transport is None and not self._ended:
            self._relay.dial()

    def write(self, data: bytes) -> None:
        if data and self._transport is not None and not self._transport.is_closing():
            with suppress(RuntimeError):  # uvloop raises it for a connection that has just ended
                self._transport.write(data)

    def hold(self, stop: bool) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        if stop:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def close(self) -> None:
        if self._transport is None:
            self._end_undialled()
        elif not self._transport.is_closing():
            self._transport.close()

    def reset(self) -> None:
        """Send RST, not FIN: unsent data is dropped, and the other side gets an error."""
        if self._transport is None:
            self._end_undialled()
            return
        connection = self._transport.get_extra_info("socket")
        if connection is not None:
            with suppress(OSError):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self._transport.abort()

    def _end_undialled(self) -> None:
        if not self._ended:
            self._ended = True
            self._relay.ended(self)


class _Loopback(asyncio.Transport):
    """Replaces the destination for a probe: it returns what is written to it."""

    def __init__(self, end: End) -> None:
        super().__init__()
        self._end = end
        self._open = True
        self._loop = asyncio.get_running_loop()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._open:
            self._loop.call_soon(self._end.data_received, bytes(data))

    def close(self) -> None:
        if self._open:
            self._open = False
            self._loop.call_soon(self._end.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return not self._open

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading


class Relay:
    def __init__(self, route: Route, timing: PreciseTiming, on_ended: Callable[["Relay"], None]) -> None:
        self._route = route
        self._on_ended = on_ended
        self.near, self.far = End(self, route.framer()), End(self, route.reply_framer())
        forward: Link = route.forward
        self.forward = Pipe(forward, timing, self.near, self.far)
        self.backward = Pipe(route.backward, timing, self.far, self.near)
        self.near.into = self.far.out_of = self.forward
        self.far.into = self.near.out_of = self.backward
        self._is_accepted = self._is_probe = False
        self._source_identity: tuple[object, ...] = ()
        """(storage, incarnation) of the source."""
        self._welcomed = False
        self._dialling: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<Relay {self._route.forward.name} welcomed={self._welcomed}>"

    def received(self, end: End, frames: list[Frame]) -> None:
        if not self._is_accepted and end is self.near and not self._accept_first_frame(frames[0]):
            return
        if self._route.is_of_peers and not self._welcomed and end is self.far and frames[0].kind == "welcome":
            self._on_welcome(frames[0])
        end.into.put(frames)

    def _accept_first_frame(self, first: Frame) -> bool:
        """Whether the first frame lets this connection in."""
        if not self._route.is_of_peers:
            self._is_accepted, self._is_probe = True, first.kind == PROBE
            return True
        source, destination = self._route.forward.pair
        match first.handshake:
            case [_, str(method), _] if method == PROBE:
                self._is_accepted = self._is_probe = True
                return True
            case [request_id, "hello", list(fields)] if len(fields) > HELLO_STORAGE:
                if (fields[HELLO_SOURCE], fields[HELLO_DESTINATION]) == (source, destination):
                    self._is_accepted = True
                    self._source_identity = fields[HELLO_STORAGE], fields[HELLO_INCARNATION]
                    return True
                wrong = f"{fields[HELLO_SOURCE]!r:.70} looks for {fields[HELLO_DESTINATION]!r:.70}"
            case _ if first.kind == ENCRYPTED:
                self._route.refused(f"{source} speaks TLS: name the nodes' `certificates` in the proxy's file")
                self.near.close()
                return False
            case _:
                request_id, wrong = 0, f"the first frame is no hello but {first.kind!r}"
        problem = BadRequest(f"this port of the fault proxy belongs to {source}>{destination} alone, but {wrong}; check the peer addresses")
        self._route.refused(problem.message)
        self.near.write(pack((RESPONSE, request_id if type(request_id) is int else 0, to_wire(problem), None)))
        self.near.close()
        return False

    def _on_welcome(self, frame: Frame) -> None:
        self._welcomed = True
        match frame.handshake:
            case [str(storage), *_]:
                self.forward.identity = (*self._source_identity, storage)
                self.forward.deliver_undelivered()

    def dial(self) -> None:
        if self._is_probe:
            self.far.connection_made(_Loopback(self.far))
        elif self._dialling is None:
            self._dialling = asyncio.get_running_loop().create_task(self._dial(), name=f"dial {self._route.forward.name}")

    async def _dial(self) -> None:
        source, destination = self._route.forward.pair
        dial: Connect[End] = connect
        # Only for who has proven to be the source: else the proxy would lend its key to anybody.
        if self._route.tls is not None and self.near.certificate is not None and self.near.certificate.names_node(source, ()):
            dial = partial(self._route.tls.source.connect, destination)
        try:
            async with asyncio.timeout(DIAL_S_MAX):
                await dial(lambda: self.far, await resolve(*split_address(self._route.upstream)))
        except (OSError, TimeoutError, ValueError, BadRequest) as error:
            self._route.unreachable(error)
            self.reset_both(f"{self._route.upstream} cannot be reached")
            return
        self.forward.resumed()

    def ended(self, end: End) -> None:
        """One side is gone."""
        end.out_of.sink_ended()
        # Half open: the side that goes on sending must not notice.
        if not end.out_of.fault.half_open:
            end.into.source_ended()
        if self.near.is_gone and self.far.is_gone:
            self._on_ended(self)

    def reset_both(self, because: str) -> None:
        """Reset both sides; not for a fault, whose resets the link counts."""
        self._route.forward.events.add("broken off", link=self._route.name, because=because)
        self.near.reset()
        self.far.reset()

    def heal(self) -> None:
        """A node whose hello was lost would wait for seconds; closing its connection makes it reconnect now."""
        if self.forward.lost_handshake or self.backward.lost_handshake:
            self.reset_both("its hello was lost")

    def close(self) -> None:
        """The proxy stops."""
        if self._dialling is not None:
            self._dialling.cancel()
        self.near.reset()
        self.far.reset()
