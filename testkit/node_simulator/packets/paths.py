"""The way of a packet from one machine to another: firewalls, the links of both machines, and the `Rule` of the pair.

Congestion control is ideal: a connection queues no more than its fair share of a link's queue, so a full link delays packets but does not
drop them. One `Packet` stands for a run of wire packets, as with segmentation offload, which keeps large transfers cheap to simulate.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.world.network import Network
from quorate.testkit.engine_simulator.world.policy import PPM
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND, Schedule
from quorate.testkit.node_simulator.connection import ACK, DATA, Segment

MSS_BYTES = 1_448
"""The payload of one wire packet on Ethernet."""
RUN_BYTES_MAX = 45 * MSS_BYTES
"""The largest run of wire packets that travels as one `Packet`, about 64 KiB."""
QUEUE_NS = 60 * MILLISECOND
"""The time that a link needs to send its full queue."""
RUNS_PER_SHARE = 3
"""The number of runs in a connection's share of a queue. With several, the link stays busy while acknowledgements travel."""
TAIL_PACKETS = 3
"""A loss in a longer run is repaired within a round trip, because the packets behind it reveal it."""


def both_ways(one: NodeId, other: NodeId) -> list[Pair]:
    """Returns both directions of the link between two machines."""
    return [(one, other), (other, one)]


def packet_count(size_bytes: int) -> int:
    """Returns the number of wire packets that carry `size_bytes`."""
    return -(-size_bytes // MSS_BYTES) or 1


@dataclass(slots=True)
class Packet(Segment):
    """A segment with the fields that flow control and loss recovery need."""

    sent_ns: int = 0
    """The timestamp option. An acknowledgement echoes that of the data which caused it."""
    window_end: int = 0
    """In an acknowledgement, the offset in the stream up to which the receiver has room."""
    is_lost: bool = False
    """True if a wire packet was lost. The sender acts on this only once a later packet has been acknowledged, as it would with SACK."""


@dataclass(slots=True)
class Bottleneck:
    """One direction of a link with limited bandwidth, which sends its packets in order."""

    bytes_per_s: int
    free_ns: int = 0
    queued: dict[int, int] = field(default_factory=dict)
    """The number of bytes that each connection has waiting."""

    def share_bytes(self, connection: int) -> int:
        return self.bytes_per_s * QUEUE_NS // SECOND // (len(self.queued) + (connection not in self.queued))


class Paths:
    """The network between all machines, and the faults that only the packet-level model has."""

    def __init__(self, seed: int, schedule: Schedule, network: Network, deliver: Callable[[NodeId, NodeId, Segment], None]) -> None:
        self._schedule, self._network, self._deliver = schedule, network, deliver
        self._rng = Random(f"{seed}/paths")
        self._uplinks: dict[NodeId, Bottleneck] = {}
        self._downlinks: dict[NodeId, Bottleneck] = {}
        self._between: dict[Pair, Bottleneck] = {}
        self._arrival_ns: dict[Pair, int] = {}
        self._payload_bytes_max: dict[Pair, int] = {}
        self._idle_ns_max: dict[NodeId, int] = {}
        self._tracked: dict[int, tuple[NodeId, NodeId, int]] = {}
        """The two machines of each connection, and the time of its last packet."""
        self._forgotten: set[int] = set()
        self._blackout_end_ns = 0

    # Faults

    def limit(self, machine: NodeId, bytes_per_s: int) -> None:
        """Limits each direction of a machine's link, which all its connections share. 0 removes the limit."""
        for links in (self._uplinks, self._downlinks):
            if bytes_per_s:
                links.setdefault(machine, Bottleneck(bytes_per_s)).bytes_per_s = bytes_per_s
            else:
                links.pop(machine, None)

    def forget(self, machine: NodeId | None = None) -> None:
        """Silently drops all further packets of a machine's current connections, or of all connections. New connections work."""
        self._forgotten.update(id for id, (one, other, _) in self._tracked.items() if machine in (None, one, other))

    def forget_idle(self, machine: NodeId, after_ns: int) -> None:
        """Forgets each connection of a machine that has carried no packet, not even a keepalive, for `after_ns`. 0 turns this off."""
        self._idle_ns_max[machine] = after_ns

    def black_hole(self, pairs: Iterable[Pair], payload_bytes_max: int) -> None:
        """Silently drops larger packets, as a wrong MTU does. The first of them blocks its connection. 0 removes the fault."""
        assert payload_bytes_max < MSS_BYTES, payload_bytes_max
        self._payload_bytes_max.update(dict.fromkeys(pairs, payload_bytes_max))

    def black_out(self, duration_ns: int) -> None:
        """Silently drops all packets for a while."""
        self._blackout_end_ns = self._schedule.now + duration_ns

    def heal(self) -> None:
        """Removes all these faults. A connection that has been forgotten stays so."""
        self._blackout_end_ns = 0
        for faults in (self._uplinks, self._downlinks, self._payload_bytes_max, self._idle_ns_max):
            faults.clear()

    # Sending

    def run_bytes(self, source: NodeId, destination: NodeId, connection: int) -> int:
        """Returns the size of the run that a connection may send now, which is 0 while it has its share of a queue."""
        size_bytes = RUN_BYTES_MAX
        for link in self._bottlenecks(source, destination):
            share_bytes = link.share_bytes(connection)
            if link.queued.get(connection, 0) > share_bytes:
                return 0
            size_bytes = min(size_bytes, packet_count(share_bytes // RUNS_PER_SHARE) * MSS_BYTES)
        return size_bytes

    def send(self, source: NodeId, destination: NodeId, segment: Segment) -> None:
        self._network.sent += 1
        if self._is_blocked(source, destination, segment):
            self._lose(segment)
            return
        links = self._bottlenecks(source, destination) if segment.data else []
        for link in links:
            link.queued[segment.id] = link.queued.get(segment.id, 0) + len(segment.data)
        self._forward(source, destination, segment, links)

    def _bottlenecks(self, source: NodeId, destination: NodeId) -> list[Bottleneck]:
        between = None
        if bytes_per_s := self._network.link(source, destination).rule.bytes_per_s:
            between = self._between.setdefault((source, destination), Bottleneck(bytes_per_s))
            between.bytes_per_s = bytes_per_s
        return [link for link in (self._uplinks.get(source), between, self._downlinks.get(destination)) if link is not None]

    def _is_blocked(self, source: NodeId, destination: NodeId, segment: Segment) -> bool:
        now_ns = self._schedule.now
        if self._idle_ns_max and segment.id in self._tracked:
            idle_ns = now_ns - self._tracked[segment.id][2]
            if any(0 < self._idle_ns_max.get(machine, 0) < idle_ns for machine in (source, destination)):
                self._forgotten.add(segment.id)
        if segment.id in self._forgotten or now_ns < self._blackout_end_ns or self._network.is_cut(source, destination):
            return True
        self._tracked[segment.id] = source, destination, now_ns
        return 0 < self._payload_bytes_max.get((source, destination), 0) < len(segment.data)

    def _forward(self, source: NodeId, destination: NodeId, segment: Segment, links: list[Bottleneck]) -> None:
        if not links:
            self._propagate(source, destination, segment)
            return
        link, now_ns = links[0], self._schedule.now
        link.free_ns = max(link.free_ns, now_ns) + len(segment.data) * SECOND // link.bytes_per_s
        self._schedule.after(link.free_ns - now_ns, self._leave, source, destination, segment, links)

    def _leave(self, source: NodeId, destination: NodeId, segment: Segment, links: list[Bottleneck]) -> None:
        queued = links[0].queued
        queued[segment.id] -= len(segment.data)
        if not queued[segment.id]:
            del queued[segment.id]
        self._forward(source, destination, segment, links[1:])

    def _propagate(self, source: NodeId, destination: NodeId, segment: Segment) -> None:
        """Applies the pair's delay, jitter and loss. Jitter does not reorder packets, and a corrupted packet counts as lost."""
        rule, now_ns, pair = self._network.link(source, destination).rule, self._schedule.now, (source, destination)
        delay_ns = rule.delay_ns + (self._rng.randrange(rule.jitter_ns) if rule.jitter_ns else 0)
        arrival_ns = self._arrival_ns[pair] = max(now_ns + delay_ns, self._arrival_ns.get(pair, 0) + 1)
        loss, count = (rule.drop_ppm + rule.corrupt_ppm) / PPM, packet_count(len(segment.data))
        # One simulated acknowledgement stands for several real ones, any of which would do.
        if rule.cut or (loss and segment.kind != ACK and self._rng.random() >= (1 - loss) ** count):
            self._lose(segment)
            if rule.cut or count <= TAIL_PACKETS or self._rng.random() < loss:
                return
            arrival_ns += delay_ns + self._network.link(destination, source).rule.delay_ns
        self._schedule.after(arrival_ns - now_ns, self._deliver, source, destination, segment)

    def _lose(self, segment: Segment) -> None:
        self._network.lost += 1
        if segment.kind == DATA:
            assert isinstance(segment, Packet), segment
            segment.is_lost = True
