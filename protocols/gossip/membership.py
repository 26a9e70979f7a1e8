"""A node's member list. It merges membership updates (`Claim`), expires suspicions, and refutes false reports about the node itself."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random

from quorate.protocols.gossip.broadcasts import BroadcastQueue
from quorate.protocols.gossip.messages import Claim, Peer, Status
from quorate.protocols.gossip.store import hash_of
from quorate.protocols.gossip.suspicion import Awareness, Suspicion, suspicion_ms

BOOT_BITS = 62
"""The size of a random boot ID, which is large enough to make collisions between processes negligible."""
MEMBERS_MAX = 10_000
"""The maximum number of members. A limit is needed because every node tracks all members, and each `Sync` message lists them all.

When the list is full, a new member replaces a member that is down. If no member is down, the new member is ignored.
"""
NAME_CONFLICTS_MAX = 100
"""The maximum number of name conflicts that are reported to the application. A conflict is another process with this node's name."""


@dataclass(frozen=True, slots=True)
class GossipOptions:
    """The timing and fan-out parameters of the gossip protocol. All nodes should use the same options.

    Example:
        ```python
        options = GossipOptions(probe_ms=500, timeout_ms=250)
        ```
    """

    probe_ms: int = 1_000
    """The interval between two probes by one node, in milliseconds."""
    timeout_ms: int = 500
    """The time to wait for a response to a direct probe before other members are asked to probe indirectly, in milliseconds."""
    helpers: int = 3
    """The number of members that are asked to perform an indirect probe."""
    gossip_ms: int = 200
    """The interval between two rounds of gossip, in milliseconds."""
    fanout: int = 3
    """The number of random members that receive pending updates in each round of gossip."""
    transmissions: int = 4
    """The retransmission multiplier. Each node sends an update `transmissions` * log10(member count) times."""
    suspicion_ms_min: int = 6_000
    """The lower bound of the suspicion timeout, in milliseconds.

    In a small group, the computed timeout is very short. This bound keeps a process from being declared dead after a pause of a few
    seconds.
    """
    suspicion_multiplier: int = 3
    """The minimum suspicion timeout, in probe intervals. The value is multiplied by log10 of the member count."""
    suspicion_factor_max: int = 6
    """The ratio of the maximum suspicion timeout to the minimum. The maximum applies when no other member confirms the suspicion."""
    confirmations: int = 3
    """The number of independent confirmations that reduce the suspicion timeout to its minimum."""
    sync_ms: int = 30_000
    """The interval between full state exchanges with a random member, in milliseconds. Above 100 members, it grows with the group size."""
    reunion_ms: int = 10_000
    """The interval between attempts to contact a dead member or an unresponsive join address, in milliseconds.

    These attempts reunite the group after a partition.
    """
    kept_ms: int = 86_400_000
    """How long a node remembers a member that is down, in milliseconds. If the member was declared dead, the node keeps trying to reconnect
    to it during this time.
    """
    phi: float = 0
    """The threshold of the phi accrual failure detector, or 0 to disable the detector. A typical value is 8.

    If the threshold is above 0, members spread heartbeats by gossip. A member is then suspected when its phi value exceeds the threshold,
    rather than when a probe fails.
    """


@dataclass(frozen=True, slots=True)
class PeerJoined:
    """Reports a new member, or a member that has returned after it left or was declared dead."""

    peer: Peer
    """The member that joined."""


@dataclass(frozen=True, slots=True)
class PeerLeft:
    """Reports that a member has left the group gracefully."""

    peer: Peer
    """The member that left."""


@dataclass(frozen=True, slots=True)
class PeerDied:
    """Reports that a member was declared dead, because it was suspected and did not refute the suspicion in time.

    If the member is in fact still running, it joins again.
    """

    peer: Peer
    """The member that was declared dead."""


@dataclass(frozen=True, slots=True)
class PeerChanged:
    """Reports that a member has new tags or a new address, or that it restarted before its failure was detected."""

    peer: Peer
    """The new state of the member."""


@dataclass(frozen=True, slots=True)
class NameTaken:
    """Reports that another running process uses the same member name as this process.

    Both processes receive this event. The other members see only one of them.
    """

    peer: Peer
    """The other process."""


Event = PeerJoined | PeerLeft | PeerDied | PeerChanged | NameTaken


class Membership:
    """The member list of one node. `members` holds the other members, including those that are down, and `claim` describes this node."""

    def __init__(
        self, name: str, address: str, *, rng: Random, tags: Sequence[tuple[str, str]] = (), options: GossipOptions | None = None
    ) -> None:
        self.name = name
        self.rng = rng
        self.options = options or GossipOptions()
        boot = rng.getrandbits(BOOT_BITS) + 1
        self.claim = Claim(name, boot, address, tuple(sorted(tags)), 1, Status.ALIVE, name)
        self.members: dict[str, Claim] = {}
        self.awareness = Awareness()
        self.suspicions_count = 0
        """The number of suspicions that this node has raised or learned about."""
        self.now_ms = 0
        self.view = _fingerprint(self.claim)
        """A hash of the list of live members. Two nodes that see the same members have the same hash."""
        self._claims = BroadcastQueue()
        self._claims.put(name, self.claim)
        self._events: list[Event] = []
        self._suspicions: dict[str, Suspicion] = {}
        self._down_ms: dict[str, int] = {}
        """The time at which each member went down."""
        self._name_conflicts: set[int] = set()
        """The boot IDs of the processes with this node's name that have already been reported."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} sees {self.live_count} of {1 + len(self.members)}, awareness {self.awareness.score}>"

    def take_events(self) -> list[Event]:
        """Returns the events since the last call."""
        events, self._events = self._events, []
        return events

    def live(self) -> list[Claim]:
        """Returns the other members that are alive or suspected."""
        return [claim for claim in self.members.values() if claim.is_live]

    @property
    def live_count(self) -> int:
        """The number of members that are alive or suspected, including this node."""
        return 1 + len(self.members) - len(self._down_ms)

    def retag(self, tags: Sequence[tuple[str, str]]) -> None:
        """Replaces this node's tags and announces the change."""
        self._announce(replace(self.claim, tags=tuple(sorted(tags)), incarnation=self.claim.incarnation + 1))

    def leave(self) -> None:
        """Announces that this node is leaving. From then on, the node does not refute reports that it has failed."""
        self._announce(replace(self.claim, status=Status.LEFT))

    @property
    def is_leaving(self) -> bool:
        return self.claim.status is Status.LEFT

    def on_claim(self, claim: Claim) -> None:
        if claim.name == self.name:
            if claim.order > self.claim.order and not self.is_leaving:
                self._refute(claim)
            return
        known = self.members.get(claim.name)
        if known is None and not (claim.is_live and self._has_room()):
            return
        if known is None or claim.order > known.order:
            self._apply_claim(claim, known)
        elif claim.order == known.order and claim.status is Status.SUSPECT and self._suspicions[claim.name].confirm(claim.by):
            # Each confirmation is queued under its own key, because every node needs to see several confirmations.
            self._claims.put((claim.name, claim.by), claim)

    def _has_room(self) -> bool:
        """Returns True if there is room for another member. If the list is full, it first evicts the member that has been down
        the longest.
        """
        if len(self.members) >= MEMBERS_MAX and self._down_ms:
            self._forget(next(iter(self._down_ms)))
        return len(self.members) < MEMBERS_MAX

    def _apply_claim(self, claim: Claim, known: Claim | None) -> None:
        self.view ^= _fingerprint(claim) ^ (_fingerprint(known) if known is not None else 0)
        self.members[claim.name] = claim
        self._claims.put(claim.name, claim)
        self._suspicions.pop(claim.name, None)
        self._down_ms.pop(claim.name, None)
        if claim.status is Status.SUSPECT:
            self.suspicions_count += 1
            self._suspicions[claim.name] = self._suspicion(claim.by)
        elif not claim.is_live:
            self._down_ms[claim.name] = self.now_ms
        if known is None or not known.is_live:
            if claim.is_live:
                self._events.append(PeerJoined(claim.peer))
        elif not claim.is_live:
            self._events.append(PeerDied(claim.peer) if claim.status is Status.DEAD else PeerLeft(claim.peer))
        elif (claim.boot, claim.address, claim.tags) != (known.boot, known.address, known.tags):
            self._events.append(PeerChanged(claim.peer))

    def _suspicion(self, by: str) -> Suspicion:
        options, count = self.options, self.live_count
        min_ms = max(options.suspicion_ms_min, suspicion_ms(options.suspicion_multiplier, count, options.probe_ms))
        # Neither the suspect nor the node that raised the suspicion can confirm it.
        wanted = options.confirmations if count - 2 >= options.confirmations else 0
        return Suspicion(self.now_ms, by, wanted=wanted, min_ms=min_ms, max_ms=min_ms * options.suspicion_factor_max)

    def _suspect(self, name: str) -> None:
        """Marks a member as suspect because it has not responded to this node."""
        self.on_claim(replace(self.members[name], status=Status.SUSPECT, by=self.name))

    def _end_suspicions(self) -> None:
        for name in [name for name, suspicion in self._suspicions.items() if suspicion.is_over(self.now_ms)]:
            self.on_claim(replace(self.members[name], status=Status.DEAD, by=self.name))

    def _forget_old(self) -> None:
        """Forgets the members that have been down for `kept_ms`."""
        for name in [name for name, since_ms in self._down_ms.items() if self.now_ms - since_ms >= self.options.kept_ms]:
            self._forget(name)

    def _forget(self, name: str) -> None:
        del self._down_ms[name], self.members[name]

    def _refute(self, claim: Claim) -> None:
        """Refutes a `Claim` about this node by announcing a higher incarnation.

        The `Claim` either reports that this node has failed, or describes another process that has or had the same name.
        """
        own, replaces = self.claim, 0
        if claim.boot == own.boot:
            self.awareness.change(1)
        else:
            replaces = claim.boot
            if claim.replaces == own.boot and claim.is_live:  # Only a running process can have overridden this process's announcement.
                if claim.boot not in self._name_conflicts and len(self._name_conflicts) < NAME_CONFLICTS_MAX:
                    self._name_conflicts.add(claim.boot)
                    self._events.append(NameTaken(claim.peer))
                elif claim.boot > own.boot:
                    return  # One of the two processes has to yield.
        self._announce(replace(own, incarnation=claim.incarnation + 1, replaces=replaces))

    def _announce(self, claim: Claim) -> None:
        self.view ^= _fingerprint(claim) ^ _fingerprint(self.claim)
        self.claim = claim
        self._claims.put(self.name, claim)


def _fingerprint(claim: Claim) -> int:
    """Returns a hash of a member's name, boot ID and incarnation.

    The hash is 0 for a member that is down, because some nodes may already have forgotten that member.
    """
    return hash_of(f"{claim.name}/{claim.boot}/{claim.incarnation}".encode()) if claim.is_live else 0
