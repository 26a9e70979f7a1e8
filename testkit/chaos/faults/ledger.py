"""Compares the faults that one injector has started with the faults that are observed in the cluster. It does no I/O.

The rule is that a fault counts only for as long as it is seen in force, and that every fault that is seen has an owner:

- A fault that disappears before its injector ends it has *ended early*. That is legitimate if it expired, or if another fault of the same
  injector restarted its node or replaced it. Otherwise, something else has interfered.
- A fault that the injector did not start is *foreign*.

A place that does not respond yields no observation, so a slow machine never looks like interference. Where processes cannot be observed,
however, a long silence is the only sign of a pause, a kill or a network failure, and counts as a foreign fault.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.clock import NS_PER_S
from quorate.cluster.client.faults import DISK, LINK
from quorate.testkit.chaos.faults.injection import EarlyEnd, Injection
from quorate.testkit.chaos.faults.kinds import (
    Clock,
    DeviceFault,
    FailDisk,
    Fault,
    FullDisk,
    Kill,
    LinkFault,
    MemberFault,
    Pause,
    ProcessFault,
)
from quorate.testkit.chaos.record import CLIENT

PROCESSES, DEVICES, LINKS, MEMBERS = "processes", "devices", "links", "members"
PAUSED, KILLED, PROXY_DOWN = Pause.verb, Kill.verb, "proxy"
DOWN = "down"
"""The kind of a node that is down although no other program stopped it. The injector has stopped it, or it has crashed."""

SILENT = "silence"
"""The kind, and the place, of a node or proxy that has stopped responding."""


class Place(NamedTuple):
    """Where a fault can be observed: in the process or the devices of a node, in the proxy's links, or in the claims on members."""

    what: str
    node: str = ""


@dataclass(frozen=True, slots=True)
class Sighting:
    """A fault that was seen in force."""

    kind: str
    """LINK, DISK, CLOCK, PAUSED, KILLED, DOWN, PROXY_DOWN, SILENT, or the verb of a member fault."""
    id: str
    """The ID of the injection, or an empty string if the place does not record one."""
    text: str
    nodes: tuple[str, ...] = ()
    links: tuple[str, ...] = ()
    can_stop_node: bool = False
    """True if a correct node may stop because of the fault."""


@dataclass(frozen=True, slots=True)
class Observation:
    """All faults in one place, oldest first, at some instant between two times."""

    place: Place
    began_ns: int
    ended_ns: int
    sightings: Sequence[Sighting]


@dataclass(slots=True)
class ForeignFault:
    sighting: Sighting
    first_seen_ns: int
    gone_ns: int | None = None
    """When the fault was first seen to have ended, or None if it is still active."""


def places_of(injection: Injection) -> list[Place]:
    """Returns the places in which a fault is visible for as long as it lasts."""
    match injection.fault:
        case LinkFault():
            return [Place(LINKS)]
        case ProcessFault():
            return [Place(PROCESSES, name) for name in injection.nodes]
        case DeviceFault():
            return [Place(DEVICES, name) for name in injection.nodes]
    return [Place(MEMBERS)]


class FaultLedger:
    """Applies the rule to each observation. `attempted` is the injector's growing list of all faults that it has started."""

    def __init__(self, attempted: Sequence[Injection]) -> None:
        self._attempted = attempted
        self._seen_ns: dict[Injection, dict[Place, int]] = {}
        """The faults that should be in force, and when each was last seen in each place that still has it."""
        self._active: dict[Place, dict[tuple[str, ...], ForeignFault]] = {}
        self._latest_ns: dict[Place, int] = {}
        self.foreign: list[ForeignFault] = []
        """All foreign faults, in the order of their discovery."""
        self.report: Callable[[str], None] = lambda sentence: None
        """Receives a sentence for each foreign fault, and for each fault that something else has ended."""

    @property
    def active_foreign(self) -> list[Sighting]:
        return [each.sighting for active in self._active.values() for each in active.values()]

    def expect(self, injection: Injection) -> None:
        """Records that a fault has taken effect everywhere."""
        self._seen_ns[injection] = dict.fromkeys(places_of(injection), injection.attempted_ns)

    def release(self, injection: Injection) -> None:
        """Records that the injector is about to end a fault."""
        self._seen_ns.pop(injection, None)

    def is_expected(self, injection: Injection) -> bool:
        """Returns True if the fault should be in force, and still is somewhere."""
        return bool(self._seen_ns.get(injection))

    def record(self, seen: Observation) -> None:
        if seen.began_ns < self._latest_ns.get(seen.place, 0):
            return  # A later observation has overtaken this one.
        self._latest_ns[seen.place] = seen.began_ns
        foreign = [each for each in seen.sightings if not self._is_own(each, seen)]
        for injection, seen_ns in self._seen_ns.items():
            if seen.place not in seen_ns or seen.began_ns < injection.began_ns:
                continue
            if _is_in_force(injection, seen, foreign):
                seen_ns[seen.place] = seen.began_ns
            else:
                self._end_early(injection, seen, seen_ns.pop(seen.place))
        self._track(foreign, seen)

    def _is_own(self, sighting: Sighting, seen: Observation) -> bool:
        if sighting.id:
            return any(sighting.id == each.id for each in reversed(self._attempted))
        # A pause has no ID, and neither has the stall with which a node begins a simulated power failure.
        if cause := {PAUSED: Pause, DISK: Kill}.get(sighting.kind):
            return any(isinstance(each.fault, cause) for each in self._acting_on(seen.place.node, seen.began_ns))
        if sighting.kind == SILENT:  # The observer may reach the node through the proxy.
            recent = (each for each in self._attempted if each.ended_ns is None or each.ended_ns >= seen.began_ns)
            return any({CLIENT, seen.place.node} == set(link.split(">")) for each in recent for link in each.links)
        return sighting.kind == DOWN

    def _acting_on(self, node: str, since_ns: int) -> Iterator[Injection]:
        """Yields the injector's faults that may have changed a node since the given time, newest first."""
        return (each for each in reversed(self._attempted) if node in each.nodes and (each.ended_ns is None or each.ended_ns >= since_ns))

    def _end_early(self, injection: Injection, seen: Observation, last_seen_ns: int) -> None:
        node, times_ns = seen.place.node, (max(last_seen_ns, injection.began_ns), seen.ended_ns)
        others = (each for each in self._acting_on(node, last_seen_ns) if each is not injection)
        if other := next((each for each in others if _can_end(each.fault, injection.fault)), None):
            end = EarlyEnd(*times_ns, f"`{other.text}` ended it")
        elif _expires(injection.fault) and seen.ended_ns >= injection.attempted_ns + injection.ttl_s * NS_PER_S:
            end = EarlyEnd(*times_ns, "it expired")
        else:
            is_overridden = any(each.id == injection.id for each in seen.sightings)
            end = EarlyEnd(*times_ns, "a foreign fault overrode it" if is_overridden else "something else ended it", is_interference=True)
            where = f" on {node}" if len(places_of(injection)) > 1 else ""
            self.report(
                f"`{injection.text}` lasted at most {(end.gone_ns - injection.began_ns) / NS_PER_S:.1f} s{where}, because {end.cause}."
            )
        injection.early_ends[node] = end

    def _track(self, foreign: Sequence[Sighting], seen: Observation) -> None:
        before = self._active.get(seen.place, {})
        now = self._active[seen.place] = {}
        for sighting in foreign:
            key = sighting.kind, sighting.id, *sighting.nodes
            now[key] = before.pop(key) if key in before else self._discover(sighting, seen.ended_ns)
        for gone in before.values():
            gone.gone_ns = seen.ended_ns

    def _discover(self, sighting: Sighting, at_ns: int) -> ForeignFault:
        self.foreign.append(ForeignFault(sighting, at_ns))
        self.report(f"A foreign fault is active: {sighting.text}.")
        return self.foreign[-1]


def _is_in_force(injection: Injection, seen: Observation, foreign: Sequence[Sighting]) -> bool:
    if isinstance(injection.fault, ProcessFault):
        return any(each.kind == (PAUSED if isinstance(injection.fault, Pause) else DOWN) for each in seen.sightings)
    for index, sighting in enumerate(seen.sightings):
        if sighting.id == injection.id:
            # Only the newest fault acts on a link. Toxics, which have no ID, act in addition to it.
            overridden = {link for newer in seen.sightings[index + 1 :] if newer.id and newer in foreign for link in newer.links}
            return sighting.kind != LINK or not overridden.issuperset(sighting.links)
    return False


def _expires(fault: Fault) -> bool:
    return isinstance(fault, LinkFault | DeviceFault | Pause)


def _can_end(other: Fault, fault: Fault) -> bool:
    """Returns True if the start or the end of one fault (`other`) can end a process or device fault on the same node."""
    if isinstance(other, Pause):
        return isinstance(fault, Pause)
    if isinstance(other, ProcessFault | FullDisk | FailDisk) or (isinstance(other, MemberFault) and not other.ends_itself):
        return True  # These faults stop or start the node.
    return isinstance(other, DeviceFault) and isinstance(fault, DeviceFault) and isinstance(other, Clock) == isinstance(fault, Clock)
