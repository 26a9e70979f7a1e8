"""The simulated network. Each directed link has fault settings (a `Rule`) and a bounded queue. Messages are not serialized.

As the `Transport` interface requires, sending is best-effort and one-way, and it never blocks. A full queue drops the newest message and
counts the drop. Each directed link is one connection. A corrupted frame closes the connection, and the frames in flight on that connection
are lost.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields

from quorate.protocols.core import Message, NodeId
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.world.directed_link import DirectedLink
from quorate.testkit.engine_simulator.world.policy import Rule, decide, link_key
from quorate.testkit.engine_simulator.world.schedule import Schedule

# The maximum number of frames in flight on one link. A healthy link holds only a few, so only a very slow link reaches the limit.
LINK_QUEUE_MAX = 4_096

# The approximate size of the framing and of fields such as the tag, term and round.
HEADER_BYTES = 64

CUT = Rule(cut=True)
CUT_STREAM = Rule(cut=True, stream=True)

Deliver = Callable[[NodeId, NodeId, Message], None]
"""A callback that receives (source, destination, message)."""

OnBroken = Callable[[NodeId, NodeId], None]
"""A callback that receives the (source, destination) of a connection that was closed because of a corrupted frame."""


@dataclass(slots=True, eq=False)
class StreamFrame:
    """A frame that is in flight on a TCP-like link."""

    due_ns: int
    message: Message
    damaged: bool


class Link(DirectedLink):
    """One direction of the link between two nodes."""

    __slots__ = ("connection", "flow", "held", "queued")

    def __init__(self, key: int, rule: Rule) -> None:
        super().__init__(key, rule)
        self.queued = 0
        self.connection = 0
        """The number of the current connection. Frames that were sent on an earlier connection are lost."""
        self.held: list[Message] = []
        """The messages that a TCP-like link holds back while it is cut."""
        self.flow: deque[StreamFrame] = deque()
        """The frames that are in flight on a TCP-like link, in order."""


class Network:
    """The links between all nodes. Each link is created on first use."""

    def __init__(
        self,
        seed: int,
        schedule: Schedule,
        deliver: Deliver,
        rule: Rule,
        queue_max: int = LINK_QUEUE_MAX,
        on_broken: OnBroken = lambda source, destination: None,
    ) -> None:
        self._seed = seed
        self._schedule = schedule
        self._deliver = deliver
        self._on_broken = on_broken
        self._rule = rule
        self._links: dict[Pair, Link] = {}
        self.queue_max = queue_max
        self.sent = 0
        self.lost = 0

    def link(self, source: NodeId, destination: NodeId) -> Link:
        """Returns the link from `source` to `destination`, creating it if necessary."""
        pair = (source, destination)
        link = self._links.get(pair)
        if link is None:
            link = self._links[pair] = Link(link_key(self._seed, source, destination), self._rule)
        return link

    def transport(self, source: NodeId) -> SimulatedTransport:
        """Returns the transport through which `source` sends."""
        return SimulatedTransport(self, source)

    def send(self, source: NodeId, destination: NodeId, message: Message) -> bool:
        """Sends one frame. Returns False if it was dropped because the link's queue is full."""
        link = self._links.get((source, destination)) or self.link(source, destination)
        if link.queued >= self.queue_max:
            return False
        self.sent += 1
        rule = link.rule
        if rule.plain:
            frame = link.frames
            link.frames = frame + 1
            delays = decide(link.key, frame, rule)
        else:
            delivery = link.put(self._schedule.now, type(message).__name__, getattr(message, "term", 0), frame_bytes(message))
            if delivery.held:
                link.queued += 1
                link.held.append(message)
                return True
            delays = delivery.delays_ns
            if delivery.streamed:
                link.queued += 1
                self._flow(link, source, destination, message, delays[0], delivery.corrupt)
                return True
            if delivery.corrupt and delays:
                link.queued += 1
                self._schedule.after(delays[0], self._arrive_damaged, link, source, destination, link.connection)
                return True
        if not delays:
            self.lost += 1
            return True
        for delay in delays:
            link.queued += 1
            self._schedule.after(delay, self._arrive, link, link.connection, source, destination, message)
        return True

    def _flow(self, link: Link, source: NodeId, destination: NodeId, message: Message, delay: int, damaged: bool) -> None:
        """Queues a frame on a TCP-like link, behind the frames that are already in flight."""
        frame = StreamFrame(self._schedule.now + delay, message, damaged)
        link.flow.append(frame)
        self._schedule.after(delay, self._deliver_stream_frame, link, frame, source, destination)

    def _deliver_stream_frame(self, link: Link, frame: StreamFrame, source: NodeId, destination: NodeId) -> None:
        """Delivers the next frame of a stream, unless the frame was rescheduled or lost with its connection."""
        if not link.flow or link.flow[0] is not frame:
            return
        link.flow.popleft()
        if frame.damaged:
            self._arrive_damaged(link, source, destination, link.connection)
        else:
            self._arrive(link, link.connection, source, destination, frame.message)

    def _arrive(self, link: Link, connection: int, source: NodeId, destination: NodeId, message: Message) -> None:
        link.queued -= 1
        if connection == link.connection:
            self._deliver(source, destination, message)
        else:
            self.lost += 1

    def _arrive_damaged(self, link: Link, source: NodeId, destination: NodeId, connection: int) -> None:
        """Closes the connection, as a receiver does when it detects a checksum or framing error."""
        link.queued -= 1
        self.lost += 1
        if connection == link.connection:
            self._close(link)
            self._on_broken(source, destination)

    def _close(self, link: Link) -> None:
        link.connection += 1
        for waiting in (link.held, link.flow):
            self.lost += len(waiting)
            link.queued -= len(waiting)
            waiting.clear()
        link.rewind(0)

    def close(self, name: NodeId) -> None:
        """Closes all connections of a node. Frames in flight to or from the node are lost."""
        for pair, link in self._links.items():
            if name in pair:
                self._close(link)

    def cut(self, pairs: Iterable[Pair]) -> None:
        """Cuts the given directed links. Frames in flight still arrive, and a TCP-like link holds new frames back until it is healed."""
        for source, destination in pairs:
            link = self.link(source, destination)
            link.rule = CUT_STREAM if link.rule.stream else CUT

    def set(self, pairs: Iterable[Pair], rule: Rule) -> None:
        for source, destination in pairs:
            self._set(source, destination, self.link(source, destination), rule)

    def heal(self, pairs: Iterable[Pair] | None = None) -> None:
        """Restores the default fault settings on the given links, or on all links if `pairs` is None."""
        self.set(list(self._links) if pairs is None else pairs, self._rule)

    def _set(self, source: NodeId, destination: NodeId, link: Link, rule: Rule) -> None:
        link.rule = rule
        if rule.cut:
            return
        released = deque((message, False) for message in link.held)
        link.held.clear()
        # Reschedule the in-flight stream frames that the previous settings delayed. Otherwise all later frames would wait behind them.
        flow, latest_ns = link.flow, self._schedule.now + rule.delay_ns
        while flow and flow[-1].due_ns > latest_ns:
            frame = flow.pop()
            released.appendleft((frame.message, frame.damaged))
            link.rewind(flow[-1].due_ns if flow else 0)
        for message, damaged in released:
            self._flow(link, source, destination, message, link.release(self._schedule.now), damaged)

    def is_cut(self, source: NodeId, destination: NodeId) -> bool:
        return self.link(source, destination).rule.cut


def frame_bytes(message: Message) -> int:
    """Estimates the size of a frame as a fixed header plus the lengths of the message's `bytes` fields."""
    size = HEADER_BYTES
    for field in fields(message):  # type: ignore[arg-type]  # the decorator makes every message a dataclass
        value = getattr(message, field.name)
        if isinstance(value, bytes):
            size += len(value)
    return size


class SimulatedTransport:
    """One node's `Transport` on a simulated network."""

    __slots__ = ("_network", "_source", "dropped")

    def __init__(self, network: Network, source: NodeId) -> None:
        self._network = network
        self._source = source
        self.dropped = 0

    def send(self, to: NodeId, message: Message) -> None:
        if not self._network.send(self._source, to, message):
            self.dropped += 1
