"""The receiving end of a link between nodes. It admits or refuses the peer, verifies checksums and delivers messages (peers.py)."""

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, NoReturn, Protocol

from quorate.cluster.peers.clone_detection import CloneDetector
from quorate.cluster.peers.delivery import REPORT_S
from quorate.cluster.peers.dialing import HELLO_S_MAX, PEER_TIMEOUT_S
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.heartbeats import unpack_heartbeats
from quorate.cluster.peers.hello import ANY_NODE, Hello, from_row, to_row
from quorate.cluster.peers.rivals import Pings, are_rivals
from quorate.cluster.storage.high_water import Mark, decode_marks
from quorate.cluster.storage.storage_ids import is_former
from quorate.cluster.wire.codec import decode
from quorate.cluster.wire.dispatch import NOTIFICATION, PEER_FRAME_MAX, RESPONSE, pack
from quorate.cluster.wire.stream import Stream
from quorate.cluster.wire.tcp import descriptor, set_keepalive
from quorate.errors import BadRequest, ProtocolError, to_wire
from quorate.logs import logger
from quorate.protocols.core import Message, NodeId

FRAME_TIMEOUT_S: Final = 4.0
"""The interval over which an incomplete frame must arrive at the minimum rate."""
HELLO_WAIT_S: Final = 2 * HELLO_S_MAX
"""How long an accepted connection may stay silent. A peer on a slow link extends its own timeout (peers.py)."""
READ_BYTES_MAX: Final = 512 << 10
"""The amount of data after which a connection waits for the next iteration of the event loop. libuv would read 8 MB at once."""


class Receiver(Protocol):
    """The part of `PeerNetwork` that an inbound connection uses."""

    identity: PeerIdentity
    clone_detector: CloneDetector | None
    inbound: dict[PeerInbound, None]
    corrupt_count: int
    unrecognized_count: int
    refusal: Callable[[int], str]
    serve_tunnel: Callable[[NodeId], asyncio.Protocol] | None
    on_message: Callable[[str, NodeId, Message], None]
    on_clock: Callable[[NodeId, list[object]], None]
    on_low_disk: Callable[[NodeId], None]
    on_slow_disk: Callable[[NodeId, int], None]
    on_other_storage: Callable[[Hello], None]
    confirm_rebuild: Callable[[Hello], Awaitable[str]] | None

    def hellos(self) -> dict[NodeId, Hello]: ...
    def announced(self) -> dict[NodeId, str]: ...
    def on_hello(self, hello: Hello) -> None: ...
    def on_unheard_by(self, peer: NodeId) -> None: ...

    def probe_links(self) -> None: ...
    def on_refused(self, peer: NodeId, reason: str) -> None: ...
    def on_inbound_closed(self, connection: PeerInbound) -> None: ...


class PeerInbound(Stream):
    """A connection that a peer opened. It carries a `Hello` message, followed by protocol messages."""

    def __init__(self, network: Receiver) -> None:
        super().__init__(frame_size_max=PEER_FRAME_MAX)
        self._network = network
        self.hello: Hello | None = None
        self.unrecognized_in: set[str] = set()
        """The groups that do not recognize the peer's storage id. Messages for these groups are not delivered."""
        self._hello_timer: asyncio.TimerHandle | None = None
        self._mark: Mark | None = None
        self._sequence = 0
        """The position of the peer's log in its latest message."""
        self._pings = Pings()
        self._read_bytes = 0
        self._position = 0
        """The latest position that the peer has asked about (delivery.py)."""
        self._report_timer: asyncio.TimerHandle | None = None
        self._contest: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        set_keepalive(transport, PEER_TIMEOUT_S)
        self.end_if_unfinished(FRAME_TIMEOUT_S)
        self._network.inbound[self] = None
        if refusal := self._network.refusal(descriptor(transport)):
            self.close(refusal)
            return
        self._hello_timer = asyncio.get_running_loop().call_later(HELLO_WAIT_S, self._on_hello_timeout)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._received_bytes > self._frame_begins_at:
            self._report_soon()
        if self._received_bytes - self._read_bytes >= READ_BYTES_MAX and self.is_open:
            self._read_bytes = self._received_bytes
            self.transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._continue_reading)

    def _report_soon(self) -> None:
        if self._report_timer is None and self.hello is not None:
            self._report_timer = asyncio.get_running_loop().call_later(REPORT_S, self._report)

    def _report(self) -> None:
        self._report_timer = None
        self.send(pack((NOTIFICATION, "arrived", (self._position,))))

    def _continue_reading(self) -> None:
        if self.is_open:
            self.transport.resume_reading()

    def _on_hello_timeout(self) -> None:
        if self.hello is None:
            self.close(f"no hello received within {HELLO_WAIT_S:g} s")

    def _on_closed(self, error: Exception | None) -> None:
        if self._hello_timer is not None:
            self._hello_timer.cancel()
        if self._contest is not None:
            self._contest.cancel()
        self._pings.on_closed()
        self.report_position()
        self._network.on_inbound_closed(self)

    def report_position(self) -> None:
        if self.hello and self._mark and self._network.clone_detector and self._sequence > self._mark.sequence:
            self._mark = self._mark._replace(sequence=self._sequence)
            self._network.clone_detector.observe(self.hello.storage, self._mark)

    def _on_frame(self, frame: object) -> None:
        if self.hello is None:
            self._on_hello(frame)
            return
        match frame:  # The pattern `str(group)` is slower than `str() as group`.
            case [2, "m", [str() as group, int() as crc, bytes() as payload, *rest]]:
                sequence = rest[0] if rest and isinstance(rest[0], int) else 0
                if zlib.crc32(payload) ^ sequence != crc:
                    self._on_corrupt(self.hello.source, f"a message of {len(payload)} bytes")
                if sequence > self._sequence:
                    self._sequence = sequence
                self._receive(self.hello.source, group, decode(payload))
            case [2, "b", [tag, int() as crc, bytes() as payload]] if type(tag) is int:
                if zlib.crc32(payload) != crc:
                    self._on_corrupt(self.hello.source, f"a heartbeat frame of {len(payload)} bytes")
                for group, message in unpack_heartbeats(tag, payload):
                    self._receive(self.hello.source, group, message)
            case [2, "mark", [bytes(mark)]]:
                self._sequence = max(self._sequence, decode_marks(mark, self.hello.storage)[0].sequence)
                self.report_position()
            case [2, "position", [position, bool(is_unheard)]] if type(position) is int:
                self._position = max(self._position, position)
                self._report_soon()
                if is_unheard:
                    self._network.on_unheard_by(self.hello.source)
            case [2, "pong", [int(number)]]:
                self._pings.on_pong(number)
            case [2, "clock", list(times)]:
                self._network.on_clock(self.hello.source, times)
            case [2, "padding", _]:
                pass
            case [2, "low_disk", _]:
                self._network.on_low_disk(self.hello.source)
            case [2, "slow_disk", [delay_ms]] if type(delay_ms) is int:
                self._network.on_slow_disk(self.hello.source, delay_ms)
            case _:
                raise ProtocolError(f"expected a peer message on this connection, got {frame!r:.100}")

    def receive_urgent(self, frame: object) -> None:
        """Handles a frame that the same peer has sent on the other connection, with the checks of this one."""
        self._on_frame(frame)

    def _on_corrupt(self, source: NodeId, what: str) -> NoReturn:
        self._network.corrupt_count += 1
        logger().warning("corrupt frame", peer=source)
        raise ProtocolError(f"{what} from {source} has an invalid checksum")

    def _receive(self, source: NodeId, group: str, message: Message) -> None:
        if group in self.unrecognized_in:
            self._network.unrecognized_count += 1
        else:
            self._network.on_message(group, source, message)

    def _on_hello(self, frame: object) -> None:
        may_ask = self._contest is None and self.is_open
        match frame:
            case [0, request_id, "hello" | "tunnel", list(row)] if may_ask and type(request_id) is int and row and type(row[0]) is int:
                try:
                    (self._admit if frame[2] == "hello" else self._admit_tunnel)(request_id, self._read_hello(row[0], row))
                except BadRequest as refusal:
                    self._refuse(request_id, refusal)
            case [0, request_id, "rebuild", list(row)] if may_ask and type(request_id) is int:
                self._contest = asyncio.create_task(self._answer_suspended(request_id, from_row(Hello, row)))
            case [2, "pong", [int(number)]]:
                self._pings.on_pong(number)
            case _:
                raise ProtocolError(f"a peer connection must start with a 'hello' request, got {frame!r:.100}")

    def _read_hello(self, version: int, row: list[object]) -> Hello:
        try:
            hello = from_row(Hello, row)
        except ProtocolError:
            self._network.identity.common_protocol("the caller", range(version, version + 1))  # A version mismatch is the likelier cause.
            raise
        if not hello.has_valid_claims:
            raise ProtocolError(
                "the `claim` and `group_claims` fields of a Hello message must contain (term, index) pairs, got "
                f"claim={hello.claim!r:.50} and group_claims={hello.group_claims!r:.100}"
            )
        if hello.history:
            decode_marks(hello.history, hello.storage)  # Nothing is concluded from a corrupt message.
        return hello

    def _refuse(self, request_id: int, refusal: BadRequest) -> None:
        self.send(pack((RESPONSE, request_id, to_wire(refusal), None)))
        self.close(refusal.message)

    def measure_round_trip(self) -> float:
        """Returns the round-trip time in seconds that the previous call has measured, or 0, and begins another measurement."""
        if self.is_open and self.hello is not None:
            self._pings.measure(self)
        return self._pings.round_trip_s

    def is_rival_of(self, newcomer: Hello) -> bool:
        return self.hello is not None and self.is_open and are_rivals(self.hello, newcomer)

    async def _challenge(self, rival: PeerInbound, clone_detector: CloneDetector, request_id: int, hello: Hello) -> None:
        """Admits this connection in the place of a dead one, or refuses it as a clone (rivals.py)."""
        try:
            if not await rival._pings.is_alive(rival):
                rival.report_position()
                rival.abort("the peer has connected again")
                self._admit(request_id, hello)
            elif await self._pings.is_alive(self):
                assert rival.hello is not None
                raise clone_detector.refuse_clone(hello.source, rival.place(rival.hello), self.place(hello))
        except BadRequest as refusal:
            self._refuse(request_id, refusal)

    def place(self, hello: Hello) -> str:
        return f"{hello.address} (connected from {self.peer_name})"

    async def _answer_suspended(self, request_id: int, hello: Hello) -> None:
        identity, confirm = self._network.identity, self._network.confirm_rebuild
        if self._hello_timer is not None:
            self._hello_timer.cancel()  # The confirmation has its own timeout.
        try:
            if identity.tls is not None:
                identity.tls.check_peer(hello.source, self.transport)
            welcome = replace(identity.welcome_suspended(hello), replaces=await confirm(hello) if confirm else "")
        except BadRequest as refusal:
            self._refuse(request_id, refusal)
        else:
            self.send(pack((RESPONSE, request_id, None, to_row(welcome))))
            self.close("query complete")

    def _has_majority_without(self, peer: NodeId) -> bool:
        identity = self._network.identity
        voters = identity.configuration().voters
        return 2 * len(voters & {identity.node, *self._network.hellos()} - {peer}) > len(voters)

    def _admit_tunnel(self, request_id: int, hello: Hello) -> None:
        identity, serve = self._network.identity, self._network.serve_tunnel
        if identity.tls is not None:
            identity.tls.check_peer(hello.source, self.transport)
        if serve is None or hello.destination == ANY_NODE:
            raise BadRequest(f"{identity.node} is not serving clients, or the tunnel names no destination")
        self.send(pack((RESPONSE, request_id, None, to_row(identity.welcome(hello)))))
        self.hand_over(serve(hello.source))
        self._network.probe_links()

    def _admit(self, request_id: int, hello: Hello) -> None:
        identity, clone_detector = self._network.identity, self._network.clone_detector if hello.history else None
        try:
            if identity.tls is not None:
                identity.tls.check_peer(hello.source, self.transport)
            if clone_detector and (rival := next((other for other in self._network.inbound if other.is_rival_of(hello)), None)):
                self._contest = asyncio.create_task(self._challenge(rival, clone_detector, request_id, hello))
                return
            welcome = identity.welcome(hello)
            if clone_detector:
                self._mark = clone_detector.admit(hello, has_majority=self._has_majority_without(hello.source))
        except BadRequest as refusal:
            self._network.on_refused(hello.source, refusal.message)
            if clone_detector and "replaced" in refusal.details:
                if (member := identity.configuration().get(hello.source)) and is_former(hello.storage, member.storage):
                    raise clone_detector.refuse_former(hello, has_majority=self._has_majority_without(hello.source)) from None
                self._network.on_other_storage(hello)
            raise
        self.send(pack((RESPONSE, request_id, None, to_row(replace(welcome, connected=self._network.announced())))))
        if hello.destination == ANY_NODE:
            self.close("query complete")
            return
        self.hello = hello
        self.unrecognized_in = identity.unrecognized_in(hello)
        self._network.on_hello(hello)
