"""What a node knows of the members: claims that it hears, suspicions that run out, and its answers to claims about itself."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random

from quorate.protocols.gossip.messages import Claim, Peer, Status
from quorate.protocols.gossip.news import NewsQueue
from quorate.protocols.gossip.store import hash_of
from quorate.protocols.gossip.suspicion import Awareness, Suspicion, suspicion_ms

BOOT_BITS = 62
"""Enough that no two processes draw the same."""
MEMBERS_MAX = 10_000
"""Every node knows all members, and a Sync carries them. Further ones take the places of those that are down, or are not taken in."""
RIVALS_MAX = 100
"""Processes with the name of this one that its program is told of."""


@dataclass(frozen=True, slots=True)
class GossipOptions:
    """All nodes should have the same."""

    probe_ms: int = 1_000
    timeout_ms: int = 500
    """Without an answer for so long, others are asked to try."""
    helpers: int = 3
    gossip_ms: int = 200
    fanout: int = 3
    transmissions: int = 4
    """Of one piece of news by one node, times log10 of the members."""
    suspicion_ms_min: int = 6_000
    """A small group hears of a suspicion at once, but a process that stands still for some seconds is not dead."""
    suspicion_multiplier: int = 3
    suspicion_factor_max: int = 6
    """How much longer than the least time a member stays suspect when nobody confirms it."""
    confirmations: int = 3
    """After which the least time is enough."""
    sync_ms: int = 30_000
    reunion_ms: int = 10_000
    """How often a member that is down is tried, or an address to join that has not answered: this ends a partition."""
    kept_ms: int = 86_400_000
    """How long members that are down are remembered, and tried."""
    phi: float = 0
    """Above 0: members spread heartbeats, and one is suspected once its silence is so unlikely (suspicion.py; 8 is usual), not when it does
    not answer."""


@dataclass(frozen=True, slots=True)
class PeerJoined:
    peer: Peer


@dataclass(frozen=True, slots=True)
class PeerLeft:
    """It said so itself."""

    peer: Peer


@dataclass(frozen=True, slots=True)
class PeerDied:
    """It did not answer, and has not refuted the suspicion in time. If it lives after all, it joins again."""

    peer: Peer


@dataclass(frozen=True, slots=True)
class PeerChanged:
    """It has other tags or another address, or was restarted before anybody noticed that it was gone."""

    peer: Peer


@dataclass(frozen=True, slots=True)
class NameTaken:
    """Another process that runs has the name of this one. Both are told; the others see only one of them."""

    peer: Peer


Event = PeerJoined | PeerLeft | PeerDied | PeerChanged | NameTaken


class Membership:
    """`members`: what it knows of the others, also of those that are down; `claim`: what it says of itself."""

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
        """How often it raised a suspicion or heard of a new one."""
        self.now_ms = 0
        self.view = _fingerprint(self.claim)
        """Equal in two nodes that see the same members."""
        self._claims = NewsQueue()
        self._claims.put(name, self.claim)
        self._events: list[Event] = []
        self._suspicions: dict[str, Suspicion] = {}
        self._down_ms: dict[str, int] = {}
        """Since when."""
        self._rivals: set[int] = set()
        """Processes with this one's name that have been told of."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} sees {self.live_count} of {1 + len(self.members)}, awareness {self.awareness.score}>"

    def take_events(self) -> list[Event]:
        """Those since the last time."""
        events, self._events = self._events, []
        return events

    def live(self) -> list[Claim]:
        """The others that are there, suspects too."""
        return [claim for claim in self.members.values() if claim.is_live]

    @property
    def live_count(self) -> int:
        """Members that are there, this one too."""
        return 1 + len(self.members) - len(self._down_ms)

    def retag(self, tags: Sequence[tuple[str, str]]) -> None:
        """Have other tags from now on."""
        self._announce(replace(self.claim, tags=tuple(sorted(tags)), incarnation=self.claim.incarnation + 1))

    def leave(self) -> None:
        """Tell the others that this node goes. It does not answer for itself any more."""
        self._announce(replace(self.claim, status=Status.LEFT))

    @property
    def is_leaving(self) -> bool:
        return self.claim.status is Status.LEFT

    def hear(self, claim: Claim) -> None:
        if claim.name == self.name:
            if claim.order > self.claim.order and not self.is_leaving:
                self._answer(claim)
            return
        known = self.members.get(claim.name)
        if known is None and not (claim.is_live and self._has_room()):
            return
        if known is None or claim.order > known.order:
            self._believe(claim, known)
        elif claim.order == known.order and claim.status is Status.SUSPECT and self._suspicions[claim.name].confirm(claim.by):
            self._claims.put((claim.name, claim.by), claim)  # beside the first one: all need to hear of several

    def _has_room(self) -> bool:
        """For one more member, if need be after forgetting the one that has been down for longest."""
        if len(self.members) >= MEMBERS_MAX and self._down_ms:
            self._forget(next(iter(self._down_ms)))
        return len(self.members) < MEMBERS_MAX

    def _believe(self, claim: Claim, known: Claim | None) -> None:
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
        # Neither the suspect nor the one who said it first can confirm it.
        wanted = options.confirmations if count - 2 >= options.confirmations else 0
        return Suspicion(self.now_ms, by, wanted=wanted, min_ms=min_ms, max_ms=min_ms * options.suspicion_factor_max)

    def _suspect(self, name: str) -> None:
        """It has not answered this node."""
        self.hear(replace(self.members[name], status=Status.SUSPECT, by=self.name))

    def _end_suspicions(self) -> None:
        for name in [name for name, suspicion in self._suspicions.items() if suspicion.is_over(self.now_ms)]:
            self.hear(replace(self.members[name], status=Status.DEAD, by=self.name))

    def _forget_old(self) -> None:
        """Those that have been down for long."""
        for name in [name for name, since_ms in self._down_ms.items() if self.now_ms - since_ms >= self.options.kept_ms]:
            self._forget(name)

    def _forget(self, name: str) -> None:
        del self._down_ms[name], self.members[name]

    def _answer(self, claim: Claim) -> None:
        """To a claim about this node that overrides its own: it is suspected, or another process has or had its name."""
        own, replaces = self.claim, 0
        if claim.boot == own.boot:
            self.awareness.change(1)
        else:
            replaces = claim.boot
            if claim.replaces == own.boot:  # it has heard of this process and answered, so it lives
                if claim.boot not in self._rivals and len(self._rivals) < RIVALS_MAX:
                    self._rivals.add(claim.boot)
                    self._events.append(NameTaken(claim.peer))
                elif claim.boot > own.boot:
                    return  # one of the two has to give way
        self._announce(replace(own, incarnation=claim.incarnation + 1, replaces=replaces))

    def _announce(self, claim: Claim) -> None:
        self.view ^= _fingerprint(claim) ^ _fingerprint(self.claim)
        self.claim = claim
        self._claims.put(self.name, claim)


def _fingerprint(claim: Claim) -> int:
    """0 for a member that is down: not every node remembers it."""
    return hash_of(f"{claim.name}/{claim.boot}/{claim.incarnation}".encode()) if claim.is_live else 0
