"""Runs gossip nodes in virtual time on the simulated network, with lossy datagrams and reliable streams.

Packets for a paused node wait in a buffer of `INBOX_MAX` packets, as they would in the kernel. When the node resumes, its timers fire
before it receives the buffered packets.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random

from quorate.protocols.core import Message, NodeId
from quorate.protocols.gossip import TICK_MS, Event, GossipNode, GossipOptions, Packet
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.world.network import Network
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, Schedule

INBOX_MAX = 250
"""The number of small datagrams that fit in a default Linux socket buffer."""
LAN = Rule(delay_ns=MILLISECOND // 5, jitter_ns=MILLISECOND)

MakeNode = Callable[..., GossipNode]


@dataclass(slots=True)
class Host:
    """The simulated process of a gossip node, which is either running or paused."""

    node: GossipNode
    is_paused: bool = False
    inbox: list[tuple[NodeId, Packet, bool]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class ReportedEvent:
    """An event that a gossip node reported to its application, with the time of the report (`at_ms`)."""

    at_ms: int
    by: NodeId
    event: Event


class GossipWorld:
    """A simulated gossip cluster in which each node's name is also its address.

    `join` lists the seed nodes and defaults to the first node. `make` creates a `GossipNode`, or a variant with a safeguard removed.
    """

    def __init__(
        self,
        names: Sequence[NodeId],
        seed: int,
        *,
        make: MakeNode = GossipNode,
        datagrams: Rule = LAN,
        options: GossipOptions | None = None,
        join: Sequence[NodeId] = (),
    ) -> None:
        self.names = tuple(names)
        self.seed = seed
        self.reported: list[ReportedEvent] = []
        self._make = make
        self._join = tuple(join) or self.names[:1]
        self._options = options
        self._rng = Random(f"{seed}/world")
        self.schedule = Schedule(Random(f"{seed}/ties"))
        self._datagrams = Network(seed, self.schedule, self._deliver_datagram, datagrams)
        self._streams = Network(seed + 1, self.schedule, self._deliver_stream, LAN)
        self._hosts: dict[NodeId, Host] = {}
        self._starts = 0
        for name in names:
            self.start(name)

    def __getitem__(self, name: NodeId) -> GossipNode:
        return self._hosts[name].node

    @property
    def running(self) -> list[NodeId]:
        return list(self._hosts)

    @property
    def now_ms(self) -> int:
        return self.schedule.now // MILLISECOND

    # --- faults and time ---

    def start(self, name: NodeId) -> None:
        """Starts a node, or restarts it after a crash."""
        assert name not in self._hosts, name
        self._starts += 1
        node = self._make(name, name, rng=Random(f"{self.seed}/{name}/{self._starts}"), join=self._join, options=self._options)
        host = self._hosts[name] = Host(node)
        self.schedule.after(self._rng.randrange(TICK_MS * MILLISECOND), self._tick, host)

    def crash(self, name: NodeId) -> None:
        del self._hosts[name]

    def stall(self, name: NodeId, ms: int) -> None:
        """Pauses a node for `ms` milliseconds."""
        host = self._hosts[name]
        host.is_paused = True
        self.schedule.after(ms * MILLISECOND, self._wake, host)

    def cut(self, pairs: Iterable[Pair]) -> None:
        pairs = list(pairs)
        self._datagrams.cut(pairs)
        self._streams.cut(pairs)

    def heal(self, pairs: Iterable[Pair] | None = None) -> None:
        pairs = None if pairs is None else list(pairs)
        self._datagrams.heal(pairs)
        self._streams.heal(pairs)

    def advance(self, ms: int) -> None:
        """Advances virtual time by `ms` milliseconds."""
        self.schedule.run_until(self.schedule.now + ms * MILLISECOND)

    # --- inspection ---

    def view(self, name: NodeId) -> set[NodeId]:
        """Returns the members that a node considers alive, including itself."""
        return {name, *(peer.name for peer in self[name].live())}

    def events(self, kind: type[Event]) -> list[ReportedEvent]:
        return [reported for reported in self.reported if isinstance(reported.event, kind)]

    # --- event handling ---

    def _tick(self, host: Host) -> None:
        if self._hosts.get(host.node.name) is not host:
            return
        self.schedule.after(TICK_MS * MILLISECOND, self._tick, host)
        if not host.is_paused:
            host.node.tick(self.now_ms)
            self._execute(host.node)

    def _wake(self, host: Host) -> None:
        host.is_paused = False
        if self._hosts.get(host.node.name) is not host:
            return
        host.node.tick(self.now_ms)
        self._execute(host.node)
        inbox, host.inbox = host.inbox, []
        for source, packet, is_stream in inbox:
            host.node.receive(source, packet, is_stream=is_stream)
            self._execute(host.node)

    def _deliver_datagram(self, source: NodeId, destination: NodeId, message: Message) -> None:
        self._deliver(source, destination, message, is_stream=False)

    def _deliver_stream(self, source: NodeId, destination: NodeId, message: Message) -> None:
        self._deliver(source, destination, message, is_stream=True)

    def _deliver(self, source: NodeId, destination: NodeId, message: Message, *, is_stream: bool) -> None:
        assert isinstance(message, Packet), message
        host = self._hosts.get(destination)
        if host is None:
            return
        if host.is_paused:
            if len(host.inbox) < INBOX_MAX:
                host.inbox.append((source, message, is_stream))
            return
        host.node.receive(source, message, is_stream=is_stream)
        self._execute(host.node)

    def _execute(self, node: GossipNode) -> None:
        effects = node.take()
        self.reported += [ReportedEvent(self.now_ms, node.name, event) for event in effects.events]
        for send in effects.sends:
            (self._streams if send.is_stream else self._datagrams).send(node.name, send.to, send.packet)
