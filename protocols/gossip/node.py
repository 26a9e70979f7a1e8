"""A gossip member: it probes other members, disseminates updates, and periodically exchanges its full state with a random member.

A long gap between two ticks counts as only `TICK_MS_MAX`, so timeouts do not expire while the process is paused. When the process resumes,
it can read the pending responses before it suspects any member.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from zlib import crc32

from quorate.protocols.core import Message
from quorate.protocols.gossip.broadcasts import BROADCAST_BYTES_MAX, BroadcastQueue
from quorate.protocols.gossip.membership import Event, GossipOptions, Membership
from quorate.protocols.gossip.messages import (
    Ack,
    Broadcast,
    Claim,
    Delta,
    Heartbeat,
    Look,
    Nack,
    Packet,
    Ping,
    PingRequest,
    Recipient,
    Status,
    Sync,
    size_of,
)
from quorate.protocols.gossip.store import Cell, Digest, GossipStore, covers
from quorate.protocols.gossip.suspicion import PhiAccrual, transmissions_max

TICK_MS = 100
"""The interval at which `tick` should be called."""
TICK_MS_MAX = 2 * TICK_MS
RELAYS_MAX = 1_000
"""The maximum number of pending indirect probes. Further requests are ignored, because the requester has also asked other members."""
NACK_PERCENT = 60
"""The percentage of the probe timeout after which an indirect probe is answered with a `Nack`.

The value is low enough for the `Nack` to arrive before the requester gives up.
"""
REPAIR_MS = 1_000
REPAIR_MS_PER_MEMBER = 10
"""The minimum interval between full state exchanges that are triggered by a hash mismatch. The value is in milliseconds and is multiplied
by the number of members.

Exchanges are rate-limited because hashes always differ while an update is spreading, and each exchange lists all members.
"""
SYNC_MEMBERS = 100
"""The group size above which the interval between full state exchanges grows in proportion to the group size.

Each exchange lists all members, so the longer interval keeps each member's traffic constant.
"""
COLLECT_MS = 60_000
JOIN_COUNT_MAX = 5
"""The number of addresses that a starting node contacts at once, because some of them may be down."""
LEAVE_SYNC_COUNT = 2
"""The number of members to which a node sends its state when it leaves. Several recipients are used because some might be dead."""


@dataclass(frozen=True, slots=True)
class Send:
    to: str
    packet: Packet
    is_stream: bool
    """True to send the packet over a reliable stream, with no size limit, and False to send it as one datagram."""


@dataclass(frozen=True, slots=True)
class Effects:
    sends: Sequence[Send]
    events: Sequence[Event]


@dataclass(slots=True)
class Probe:
    """A probe that is waiting for a response."""

    name: str
    number: int
    began_ms: int
    is_indirect: bool = False
    """True once other members have been asked to probe indirectly."""
    helpers: int = 0
    nacks: int = 0


@dataclass(frozen=True, slots=True)
class Relay:
    """A ping that this node sent on behalf of another member (`requester`). `number` is the sequence number of that member's request."""

    requester: str
    number: int
    name: str
    until_ms: int


class GossipNode(Membership):
    """One member of a gossip group.

    Other members reach the node at `address`. `join` lists the addresses of existing members, of which only one needs to respond. `rng`
    must produce different values after each restart.
    """

    def __init__(
        self,
        name: str,
        address: str,
        *,
        rng: Random,
        tags: Sequence[tuple[str, str]] = (),
        join: Sequence[str] = (),
        options: GossipOptions | None = None,
        group: str = "",
        wall_clock: Callable[[], int] = int,
    ) -> None:
        super().__init__(name, address, rng=rng, tags=tags, options=options)
        self.store = GossipStore(self.claim.boot, wall_clock)
        self._own = Recipient(crc32(name.encode()), crc32(group.encode()))
        self._join = [each for each in join if each != address]
        self.has_joined = not self._join
        """True once this node has received all of another member's data, or if it has no member to join."""
        self._cells = BroadcastQueue()
        self._heartbeats = BroadcastQueue()
        self._heartbeat_number = 0
        self._detectors: dict[int, PhiAccrual] = {}
        """The failure detector of each member, by boot ID."""
        self._sends: list[Send] = []
        self._last_tick_ms: int | None = None
        self._number = rng.getrandbits(32)
        """The sequence number of the last ping."""
        self._final_digest: Digest = ()
        """The writes that a leaving node must hand over. They include those of other members, which may have left already."""
        self._is_leave_synced = False
        self._round: list[str] = []
        """The members that remain to be probed in the current pass over the member list, in reverse order."""
        self._prioritized: set[str] = set()
        """The members that were moved to the front of the probe order during the current pass over the member list."""
        self._is_neighbours_turn = False
        self._probe: Probe | None = None
        self._relays: dict[int, Relay] = {}
        options = self.options
        self._probe_due_ms = rng.randrange(options.probe_ms)
        self._gossip_due_ms = rng.randrange(options.gossip_ms)
        self._sync_due_ms = rng.randrange(options.sync_ms)
        self._reunion_due_ms = 0
        self._repair_due_ms = 0
        self._collect_due_ms = COLLECT_MS
        self._heartbeat_due_ms = rng.randrange(options.probe_ms)

    def take(self) -> Effects:
        """Returns the packets and events that have accumulated since the last call."""
        sends, self._sends = self._sends, []
        return Effects(sends, self.take_events())

    def leave(self) -> None:
        super().leave()
        self._final_digest = self.store.digest()
        self._gather_cells()  # Small writes then arrive together with the news of the departure.
        for peer in self._sample_live(transmissions_max(self.options.transmissions, self.live_count)):
            self._send(peer, self.claim)  # Sent immediately, because there may be no further tick.
        for peer in self._sample_live(LEAVE_SYNC_COUNT):
            self._sync(peer)
        if not self.has_joined:
            self._reconnect()

    @property
    def has_left(self) -> bool:
        """True once this node has finished leaving the group. Either another member has received this node's final state, or there
        is no member to give it to.
        """
        if not self.is_leaving or self._is_leave_synced:
            return self.is_leaving
        return not self.live() and (self.has_joined or not self._final_digest)

    def tick(self, now_ms: int) -> None:
        """Advances time and runs the timers that are due. `now_ms` may come from any monotonic clock."""
        if self._last_tick_ms is not None:
            self.now_ms += min(TICK_MS_MAX, max(0, now_ms - self._last_tick_ms))
        self._last_tick_ms = now_ms
        self._end_suspicions()
        self._end_relays()
        self._advance_probe()
        if self.options.phi and self.now_ms >= self._heartbeat_due_ms:
            self._heartbeat_due_ms = self.now_ms + self.options.probe_ms
            self._send_heartbeat()
        if self.now_ms >= self._gossip_due_ms:
            self._gossip_due_ms = self.now_ms + self.options.gossip_ms
            self._gossip()
        if self.now_ms >= self._sync_due_ms:
            self._sync_due_ms = self.now_ms + self.options.sync_ms * max(SYNC_MEMBERS, len(self.members)) // SYNC_MEMBERS
            for peer in self._sample_live(1):
                self._sync(peer)
        if self.now_ms >= self._reunion_due_ms:
            self._reconnect()
        if self.now_ms >= self._collect_due_ms:
            self._collect_due_ms = self.now_ms + COLLECT_MS
            self._forget_old()
            self.store.collect(self.now_ms // 1000)

    def receive(self, sender: str, packet: Packet, *, is_stream: bool = False) -> None:
        """Handles a packet, and sends any response to the address in `sender`.

        The source address of a datagram may be forged, so large responses are sent only to requests that arrived over a stream.
        """
        if any(map(self._is_for_another, packet.messages)):
            return
        for message in packet.messages:
            match message:
                case Claim():
                    self.on_claim(message)
                case Cell():
                    self.store.merge(message)
                case Heartbeat():
                    detector = self._detectors.get(message.boot)
                    if detector is not None and detector.record_heartbeat(self.now_ms, message.number):
                        self._heartbeats.put(message.name, message)
                case Ping():
                    self._on_ping(sender, message, is_stream)
                case Ack():
                    self._on_ack(message)
                case PingRequest():
                    self._on_ping_request(sender, message)
                case Nack():
                    if self._probe is not None and self._probe.number == message.number:
                        self._probe.nacks += 1
                case Sync() if is_stream:
                    self._on_sync(sender, message)
                case Look() if is_stream:
                    self._send(sender, Sync(True, (self.claim, *self.members.values()), (), b""), is_stream=True)
                case Delta():
                    for cell in message.cells:
                        self.store.merge(cell)
                    self.store.reach(message.reached)
        for message in packet.messages if is_stream else ():
            if isinstance(message, Sync) and message.is_answer:
                self._continue_transfer(sender, message)

    def _is_for_another(self, message: Message) -> bool:
        match message:
            case Recipient(name_hash, group_hash):
                return name_hash not in (0, self._own.name_hash) or len({0, group_hash, self._own.group_hash}) > 2
            case Ping():
                return message.name != self.name
            case Sync(claims=[sender, *_]):
                return sender.boot == self.claim.boot  # A name in `join` has led back to this node.
        return False

    # --- Failure detection ---

    def _advance_probe(self) -> None:
        probe, options = self._probe, self.options
        if probe is not None:
            waited_ms = self.now_ms - probe.began_ms
            if waited_ms >= self.awareness.stretch(options.probe_ms):
                self._fail_probe(probe)
            elif not probe.is_indirect and waited_ms >= self.awareness.stretch(options.timeout_ms):
                self._probe_indirectly(probe)
        if self._probe is None and self.now_ms >= self._probe_due_ms:
            self._begin_probe()

    def _begin_probe(self) -> None:
        name = self._next_probe_target()
        if name is None:
            return
        peer = self.members[name]
        self._probe = Probe(name, self._next_number(), self.now_ms)
        self._probe_due_ms = self.now_ms + self.awareness.stretch(self.options.probe_ms)
        # Every probe of a suspect includes the suspicion, so that the suspect can refute it immediately.
        suspicion = [peer] if peer.status is Status.SUSPECT else []
        self._send(peer, Ping(self._probe.number, name, self._root), *suspicion)

    def _forget(self, name: str) -> None:
        super()._forget(name)
        if self._probe is not None and self._probe.name == name:
            self._probe = None

    def _next_probe_target(self) -> str | None:
        """Returns the next member to probe, alternating between a random member and the member whose name sorts next after this node's.

        Every member is therefore probed by some node within two probe intervals. With only random targets, one member in twenty would go
        unprobed for three intervals.
        """
        self._is_neighbours_turn = not self._is_neighbours_turn
        names = [peer.name for peer in self.live()]
        if self._is_neighbours_turn and names:
            return min(names, key=lambda name: (name < self.name, name))
        while self._round and not self._is_live(self._round[-1]):
            self._round.pop()
        if not self._round:
            self._round = names
            self._prioritized.clear()
            self.rng.shuffle(self._round)
        return self._round.pop() if self._round else None

    def _prioritize(self, name: str) -> None:
        """Moves a member to the front of the probe order.

        This happens at most once per pass over the member list, so that the other members are still probed under heavy packet loss.
        """
        if name not in self._prioritized:
            self._prioritized.add(name)
            self._round.append(name)

    def _probe_indirectly(self, probe: Probe) -> None:
        """Requests indirect probes. It also repeats the ping over a stream, in case datagrams are being lost while streams still work."""
        target = self.members[probe.name]
        helpers = self._sample_live(self.options.helpers, other_than=probe.name)
        probe.is_indirect, probe.helpers = True, len(helpers)
        for helper in helpers:
            self._send(helper, PingRequest(probe.number, probe.name, target.address))
        self._send(target, Ping(probe.number, probe.name, self._root), is_stream=True)

    def _fail_probe(self, probe: Probe) -> None:
        self._probe = None
        # If the members that were asked to probe indirectly do not even send a `Nack`, this node might be the faulty one.
        self.awareness.change(max(0, probe.helpers - probe.nacks) if probe.helpers else 1)
        if self._is_live(probe.name) and not self.options.phi:
            self._suspect(probe.name)

    def _send_heartbeat(self) -> None:
        """Sends a heartbeat, and suspects the members whose heartbeats are overdue."""
        self._heartbeat_number += 1
        self._heartbeats.put(self.name, Heartbeat(self.name, self.claim.boot, self._heartbeat_number))
        live, known = self.live(), self._detectors
        self._detectors = {peer.boot: known.get(peer.boot) or PhiAccrual(self.now_ms, self.options.probe_ms) for peer in live}
        for peer in live:
            if self._detectors[peer.boot].phi(self.now_ms) > self.options.phi:
                self._suspect(peer.name)

    def _on_ping(self, sender: str, ping: Ping, is_stream: bool) -> None:
        self._send(sender, Ack(ping.number, self._root), is_stream=is_stream)

    def _on_ack(self, ack: Ack) -> None:
        relay = self._relays.pop(ack.number, None)
        if relay is not None:
            self._send(relay.requester, Ack(relay.number, ack.root))
        elif self._probe is not None and self._probe.number == ack.number:
            if ack.root != self._root:
                self._repair(self.members[self._probe.name])
            self._probe = None
            self.awareness.change(-1)

    def _on_ping_request(self, sender: str, request: PingRequest) -> None:
        if len(self._relays) < RELAYS_MAX:
            number = self._next_number()
            self._relays[number] = Relay(sender, request.number, request.name, self.now_ms + self.options.timeout_ms * NACK_PERCENT // 100)
            self._send(request.address, Ping(number, request.name, self._root))

    def _end_relays(self) -> None:
        for number in [number for number, relay in self._relays.items() if self.now_ms >= relay.until_ms]:
            relay = self._relays.pop(number)
            self._send(relay.requester, Nack(relay.number))
            if relay.name in self.members and self.members[relay.name].status is Status.ALIVE:
                self._prioritize(relay.name)  # Probing the member soon confirms the requester's suspicion earlier.

    # --- Dissemination ---

    def _gossip(self) -> None:
        self._gather_cells()
        if len(self._claims) or len(self._cells) or len(self._heartbeats):
            for peer in self._sample_live(self.options.fanout):
                self._send(peer)

    def _gather_cells(self) -> None:
        for cell in self.store.updates:
            self._cells.put((cell.kind, cell.name, cell.key, cell.owner), cell)
        self.store.updates.clear()

    def _send(self, to: Claim | str, *messages: Message, is_stream: bool = False) -> None:
        """Sends the messages to a member or an address, and piggybacks as many pending updates as fit."""
        count = transmissions_max(self.options.transmissions, self.live_count)
        room_bytes = BROADCAST_BYTES_MAX - sum(size_of(message) for message in messages if isinstance(message, Claim))
        updates: list[Broadcast] = []
        for queue in (self._claims, self._cells, self._heartbeats):
            taken = queue.take(room_bytes, count)
            room_bytes -= sum(map(size_of, taken))
            updates += taken
        if messages or updates:
            address, name_hash = (to, 0) if isinstance(to, str) else (to.address, crc32(to.name.encode()))
            recipient = [Recipient(name_hash, self._own.group_hash)] if name_hash or self._own.group_hash else []
            self._sends.append(Send(address, Packet((*messages, *updates, *recipient)), is_stream))

    # --- Anti-entropy ---

    def _sync(self, to: Claim | str) -> None:
        if self.is_leaving:
            self._sync_due_ms = self.now_ms + self.options.gossip_ms  # Without an answer by then, another member is tried.
        self._send(to, self._full_state(is_answer=False), is_stream=True)

    def _full_state(self, *, is_answer: bool) -> Sync:
        return Sync(is_answer, (self.claim, *self.members.values()), self.store.digest(), self.store.hashes())

    def _on_sync(self, sender: str, sync: Sync) -> None:
        for claim in sync.claims:
            # The sender might have been partitioned from a member that this node can reach, so the member gets time to refute the report of
            # its death.
            is_doubtful = claim.status is Status.DEAD and self._is_live(claim.name)
            self.on_claim(replace(claim, status=Status.SUSPECT) if is_doubtful else claim)
        reached, cells = self.store.missing(sync.digest, sync.hashes)
        delta = [Delta(reached, cells)] if cells or reached != sync.digest else []
        answer = [] if sync.is_answer else [self._full_state(is_answer=True)]
        if answer or delta:
            self._send(sender, *answer, *delta, is_stream=True)

    def _continue_transfer(self, sender: str, answer: Sync) -> None:
        """Repeats an exchange at once while this node joins or leaves, because the data may need several deltas."""
        self.has_joined = is_complete = self.has_joined or covers(self.store.digest(), answer.digest)
        if self.is_leaving:
            if answer.claims and not answer.claims[0].is_live:
                return  # A member that is leaving too cannot keep the data.
            self._is_leave_synced = is_complete = self._is_leave_synced or covers(answer.digest, self._final_digest)
        if not is_complete:
            self._sync(sender)

    def _repair(self, peer: Claim) -> None:
        """Starts a full state exchange with a member whose state differs, unless an exchange was started recently."""
        if self.now_ms >= self._repair_due_ms:
            self._repair_due_ms = self.now_ms + max(REPAIR_MS, REPAIR_MS_PER_MEMBER * len(self.members))
            self._sync(peer)

    def _reconnect(self) -> None:
        """Contacts a dead member or a join address. Without this, the two sides of a healed partition would never find each other."""
        live = {peer.address for peer in self.live()}
        # A node without peers retries more often, because its first peer may be about to start.
        self._reunion_due_ms = self.now_ms + (self.options.reunion_ms if live else self.options.probe_ms)
        known = live.union(self._join)
        lost = [claim for claim in self.members.values() if claim.status is Status.DEAD and claim.address not in known]
        missing: list[Claim | str] = [*lost, *(address for address in self._join if address not in live)]
        for each in self.rng.sample(missing, min(len(missing), 1 if self.has_joined or live else JOIN_COUNT_MAX)):
            self._sync(each)

    # --- Helpers ---

    @property
    def _root(self) -> int:
        """A hash of the member list and the store. A node that sees a different hash in an `Ack` starts a full state exchange."""
        return self.view ^ self.store.root

    def _is_live(self, name: str) -> bool:
        return name in self.members and self.members[name].is_live

    def _sample_live(self, count: int, *, other_than: str = "") -> list[Claim]:
        """Returns up to `count` other live members, chosen at random."""
        live = [peer for peer in self.live() if peer.name != other_than]
        return self.rng.sample(live, min(count, len(live)))

    def _next_number(self) -> int:
        self._number = (self._number + 1) & 0xFFFF_FFFF
        return self._number
