"""One proxied connection: the accepted connection, the connection to the destination, and a `Pipe` in each direction between them.

The first frame of a peer connection names the source and the destination, which must be the nodes that the port serves. The proxy connects
to the destination only when the first frame is due, so the destination sees no connection at all while the link is cut. When one side
closes, the pipe delivers the frames in flight and then closes the other side, unless a fault prevents that.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, cast

from quorate.clock import PreciseTiming
from quorate.cluster.peers.hello import ANY_NODE
from quorate.cluster.security.tls.names import Certificate, certificate_of
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.dispatch import RESPONSE, pack
from quorate.cluster.wire.stream import WRITE_HIGH_WATER
from quorate.cluster.wire.tcp import Connect, connect, resolve, set_keepalive, split_address
from quorate.errors import BadRequest, to_wire
from quorate.testkit.proxy.framing import ENCRYPTED, Frame, Framer, FramingError
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.pipe import Pipe

DIAL_S_MAX = 2.0
"""The timeout for connecting to a destination. When it expires, the source's connection is closed and the source retries."""
PEER_SILENT_S = 10
"""The time without TCP acknowledgements after which a side of the connection is considered dead."""
HELLO_SOURCE, HELLO_DESTINATION, HELLO_INCARNATION, HELLO_STORAGE = 2, 3, 4, 5
"""The positions of fields in the parameter list of the hello request (cluster/peers/hello.py)."""
PROBE = "proxy.probe"
"""The RPC method of the first frame on a probe connection."""
_NO_LINGER = struct.pack("ii", 1, 0)


class LinkTls(NamedTuple):
    """The TLS identities of a link. The proxy accepts connections as the destination and connects as the source."""

    source: NodeTls
    destination: NodeTls


@dataclass(eq=False)
class Route:
    """The path that the connections of one port take.

    Requests travel over one link (`forward`) to the destination's address (`upstream`). Responses return over the opposite link
    (`backward`).
    """

    upstream: str
    forward: Link
    backward: Link
    framer: Callable[[], Framer]
    reply_framer: Callable[[], Framer]
    is_peer_link: bool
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
        self.last_problem = f"{self.upstream}: {getattr(error, 'strerror', None) or error or 'timed out'}"
        self.forward.events.add("unreachable", link=self.name, because=self.last_problem)


class RelayEnd(asyncio.Protocol):
    """One side of a relayed connection. It has two pipes. One pipe (`into`) carries the data that is read from this side, and the other
    (`out_of`) carries the data that is written to it.
    """

    into: Pipe
    out_of: Pipe

    def __init__(self, relay: Relay, framer: Framer) -> None:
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
        set_keepalive(transport, PEER_SILENT_S)
        if self._ended:
            self.reset()

    def data_received(self, data: bytes) -> None:
        try:
            frames = self._framer.feed(data)
        except FramingError as problem:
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

    def request_write(self) -> None:
        if self._transport is None and not self._ended:
            self._relay.dial()

    def write(self, data: bytes) -> None:
        if data and self._transport is not None and not self._transport.is_closing():
            with suppress(RuntimeError):  # uvloop raises this for a connection that has just closed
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
            self._end_undialed()
        elif not self._transport.is_closing():
            self._transport.close()

    def reset(self) -> None:
        """Closes the connection with RST instead of FIN, so that unsent data is dropped and the other side gets an error."""
        if self._transport is None:
            self._end_undialed()
            return
        connection = self._transport.get_extra_info("socket")
        if connection is not None:
            with suppress(OSError):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self._transport.abort()

    def _end_undialed(self) -> None:
        if not self._ended:
            self._ended = True
            self._relay.ended(self)


class _Loopback(asyncio.Transport):
    """A transport that stands in for the destination of a probe and echoes everything that is written to it."""

    def __init__(self, end: RelayEnd) -> None:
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
    def __init__(self, route: Route, timing: PreciseTiming, on_ended: Callable[[Relay], None]) -> None:
        self._route = route
        self._on_ended = on_ended
        self.near, self.far = RelayEnd(self, route.framer()), RelayEnd(self, route.reply_framer())
        forward: Link = route.forward
        self.forward = Pipe(forward, timing, self.near, self.far)
        self.backward = Pipe(route.backward, timing, self.far, self.near)
        self.backward.life = self.forward.life
        self.near.into = self.far.out_of = self.forward
        self.far.into = self.near.out_of = self.backward
        self._is_accepted = self._is_probe = False
        self._source_identity: tuple[object, ...] = ()
        """The (storage ID, incarnation) of the source."""
        self._welcomed = False
        self._dialing: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<Relay {self._route.forward.name} welcomed={self._welcomed}>"

    def received(self, end: RelayEnd, frames: list[Frame]) -> None:
        if not self._is_accepted and end is self.near and not self._accept_first_frame(frames[0]):
            return
        if self._route.is_peer_link and not self._welcomed and end is self.far and frames[0].kind == "welcome":
            self._on_welcome(frames[0])
        if frames[0].kind == "serve_relayed":  # Unlike a peer, a relayed client relies on TCP to deliver each frame once and in order.
            self.forward.use_stream_mode()
            self.backward.use_stream_mode()
        end.into.put(frames)

    def _accept_first_frame(self, first: Frame) -> bool:
        """Checks the first frame and returns whether the connection is accepted."""
        if not self._route.is_peer_link:
            self._is_accepted, self._is_probe = True, first.kind == PROBE
            return True
        source, destination = self._route.forward.pair
        match first.handshake:
            case [_, str(method), _] if method == PROBE:
                self._is_accepted = self._is_probe = True
                return True
            case [request_id, "hello" | "tunnel" | "rebuild" as method, list(fields)] if len(fields) > HELLO_STORAGE:
                if fields[HELLO_SOURCE] == source and fields[HELLO_DESTINATION] in (destination, ANY_NODE):
                    is_link = method == "hello" and fields[HELLO_DESTINATION] == destination
                    self._is_accepted, self._welcomed = True, not is_link  # A tunnel or a query gets no frames of earlier links.
                    self._source_identity = fields[HELLO_STORAGE], fields[HELLO_INCARNATION]
                    return True
                wrong = f"{fields[HELLO_SOURCE]!r:.70} tried to connect to {fields[HELLO_DESTINATION]!r:.70}"
            case _ if first.kind == ENCRYPTED:
                self._route.refused(
                    f"{source} uses TLS; set `certificates` in the proxy's configuration to the directory of the node certificates"
                )
                self.near.close()
                return False
            case _:
                request_id, wrong = 0, f"the first frame is {first.kind!r} instead of a hello"
        problem = BadRequest(f"this fault proxy port serves only {source}>{destination}, but {wrong}; check the peer addresses")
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
        elif self._dialing is None:
            self._dialing = asyncio.get_running_loop().create_task(self._dial(), name=f"dial {self._route.forward.name}")

    async def _dial(self) -> None:
        source, destination = self._route.forward.pair
        dial: Connect[RelayEnd] = connect
        # Use the source's key only if the caller has authenticated as the source. Otherwise anyone could use the key through the proxy.
        if self._route.tls is not None and self.near.certificate is not None and self.near.certificate.names_node(source, ()):
            dial = partial(self._route.tls.source.connect, destination)
        try:
            async with asyncio.timeout(DIAL_S_MAX):
                await dial(lambda: self.far, await resolve(*split_address(self._route.upstream)))
        except (OSError, TimeoutError, ValueError, BadRequest) as error:
            self._route.unreachable(error)
            self.reset_both(f"{self._route.upstream} is unreachable")
            return
        self.forward.resumed()

    def ended(self, end: RelayEnd) -> None:
        """Called when one side has closed."""
        end.out_of.sink_ended()
        # In a half-open connection, the side that keeps sending must not be notified.
        if not end.out_of.fault.half_open:
            end.into.source_ended()
        if self.near.is_gone and self.far.is_gone:
            self._on_ended(self)

    def reset_both(self, because: str) -> None:
        """Resets both sides for a reason other than an injected fault. Faults use `Pipe.reset_both` instead, which counts the reset."""
        self._route.forward.events.add("broken off", link=self._route.name, because=because)
        self.near.reset()
        self.far.reset()

    def heal(self) -> None:
        """Resets the connection if its handshake was lost. The node then reconnects immediately instead of waiting for several seconds."""
        if self.forward.lost_handshake or self.backward.lost_handshake:
            self.reset_both("the handshake was lost")

    def close(self) -> None:
        """Resets both sides and cancels any connection attempt. This is used, for example, when the proxy stops."""
        if self._dialing is not None:
            self._dialing.cancel()
        self.near.reset()
        self.far.reset()
