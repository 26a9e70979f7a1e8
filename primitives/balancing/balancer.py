"""Which of several instances gets the next call.

    balancer = Balancer(["10.0.0.1:80", "10.0.0.2:80"])

    async with balancer.pick() as instance:
        await fetch(instance.address)

The rules:
- A call is in flight until its block ends, however it ends.
- An instance that fails again and again is ejected for a while, but never more of them than `ejected_share`.
- If too few are left, all of them get calls: what is left would break down under the load of all, and the fault is probably elsewhere.
"""

import logging
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import dataclass
from random import Random
from types import TracebackType
from typing import Protocol

from quorate.cluster.wire.errors import BadRequest, Unavailable
from quorate.primitives.balancing.instances import Candidates, Instance, Member
from quorate.primitives.balancing.policies import PolicyName, policy_of
from quorate.primitives.clock import reader
from quorate.primitives.events import Events
from quorate.primitives.guarding.timeouts import has_failed
from quorate.primitives.hashing.nodes import check_weight
from quorate.primitives.hashing.rendezvous import Rendezvous
from quorate.protocols.core import Clock

EJECTION_S_MAX = 300
"""However often an instance was ejected, it is tried again after five minutes."""
SLOW_START_SHARE_MIN = 0.1
"""Of its calls: with none at all it would not warm up."""
LOG = logging.getLogger("quorate")


@dataclass(frozen=True, slots=True)
class Ejected:
    """An instance gets no calls for so many seconds."""

    instance: Instance
    seconds: float
    failure_count: int
    """In a row."""

    def __str__(self) -> str:
        return f"{self.instance} gets no calls for {self.seconds:g} s, after {self.failure_count} failures in a row"


@dataclass(frozen=True, slots=True)
class Readmitted:
    """It gets calls again."""

    instance: Instance

    def __str__(self) -> str:
        return f"{self.instance} gets calls again"


@dataclass(frozen=True, slots=True)
class Panicking:
    """So few instances are available that all of them get calls."""

    available: int
    total: int

    def __str__(self) -> str:
        return f"only {self.available} of {self.total} instances are available: all of them get calls"


@dataclass(frozen=True, slots=True)
class PanicEnded:
    """Only those that are available get calls again."""

    available: int
    total: int

    def __str__(self) -> str:
        return f"{self.available} of {self.total} instances are available: only these get calls"


BalancerEvent = Ejected | Readmitted | Panicking | PanicEnded


class Observer(Protocol):
    """See metrics.py."""

    def told(self, name: str, event: BalancerEvent) -> None: ...


observer: Observer | None = None
"""Told of the events of all balancers of this process."""


class Balancer:
    """`policy`: p2c, round-robin, random, least-connections, peak-ewma; or by key: ring, bounded-ring, maglev, rendezvous.

    `name`: of the service, for the log and metrics. `zone`: the caller's own, which is preferred as far as its instances can bear that.
    `subset`: use only so many of the instances, chosen at random, so that not every client connects to every server.
    `slow_start`: seconds in which an instance that was added or readmitted gets more and more calls.
    `eject_after` failures in a row, for `eject_for` seconds, twice as long the second time, and so on; 0 switches it off.
    `panic_below`: the share of available instances under which all get calls.
    `failures`: exceptions by which an instance has failed; others are an answer too."""

    def __init__(
        self,
        instances: Iterable[str | Instance] = (),
        *,
        name: str = "",
        policy: PolicyName = "p2c",
        zone: str | None = None,
        subset: int | None = None,
        slow_start: float = 0,
        eject_after: int = 5,
        eject_for: float = 30,
        ejected_share: float = 0.5,
        panic_below: float = 0.5,
        failures: type[Exception] | tuple[type[Exception], ...] = Exception,
        clock: Clock | None = None,
        rng: Random | None = None,
    ) -> None:
        if subset is not None and subset < 1:
            raise BadRequest(f"a subset has at least one instance, not {subset!r}")
        self.name = name
        self._now = reader(clock)
        self._rng = rng or Random()
        self._policy_name = policy
        self._policy = policy_of(policy, self._rng, self._now)
        self._zone = zone
        self._subset = subset
        self._subset_key = self._rng.randbytes(8).hex()
        self._slow_start_ns = round(slow_start * 1e9)
        self._eject_after = eject_after
        self._eject_for = eject_for
        self._ejected_share = ejected_share
        self._panic_below = panic_below
        self._failures = failures
        self._instances: dict[str, Instance] = {}
        """All that were given; those in use are `_members`."""
        self._members: dict[str, Member] = {}
        self._leaving: dict[str, Member] = {}
        """Removed, with calls in flight: should one of them come back, these still count."""
        self._unhealthy = set[str]()
        self._candidates = Candidates([])
        self._zones: dict[str, Candidates] = {}
        self._readmit_at_ns = 0
        self._is_panicking = False
        self._events: Events[BalancerEvent] = Events()
        self.replace(instances)
        for member in self._members.values():
            member.warm_at_ns = 0  # if all are cold, none can be spared

    def __repr__(self) -> str:
        available, total = self._count_available(), len(self._members)
        calls = f"{sum(member.in_flight for member in self._members.values())} calls in flight"
        panic = ", PANICKING: all of them get calls" if self._is_panicking else ""
        title = f"{self.name} {self._policy_name}".lstrip()
        return f"<Balancer {title}: {available} of {total} instances available{panic}, {calls}>"

    @property
    def instances(self) -> list[Instance]:
        return list(self._instances.values())

    def pick(self, key: str | None = None, *, avoid: Collection[str] = ()) -> "Pick":
        """The block of one call, `async with` or `with`. Unavailable if there is no instance.

        `key`: what decides in the policies by key. `avoid`: addresses to take only if there is no other, such as those tried before."""
        return Pick(self, key, avoid)

    def add(self, instance: str | Instance) -> None:
        """One that has this address already is replaced; what is known of it is kept."""
        added = instance if isinstance(instance, Instance) else Instance(instance)
        self.replace([*(each for each in self._instances.values() if each.address != added.address), added])

    def remove(self, address: str) -> None:
        """It gets no more calls; those in flight may end. Nothing happens if it is not there."""
        if address in self._instances:
            self.replace([each for each in self._instances.values() if each.address != address])

    def replace(self, instances: Iterable[str | Instance]) -> None:
        """These are the instances from now on."""
        if isinstance(instances, str):
            raise BadRequest(f"instances are a list of addresses, not one text: [{instances!r}]")
        given = [each if isinstance(each, Instance) else Instance(each) for each in instances]
        for instance in given:
            check_weight(instance.address, instance.weight)
        by_address = {instance.address: instance for instance in given}
        used = by_address
        if self._subset is not None:
            scores = Rendezvous(list(used), zones={each.address: each.zone for each in given if each.zone})
            used = {address: used[address] for address in scores.nodes(self._subset_key, count=self._subset)}
        self._policy.change(used.values())  # first, for it may refuse them
        self._instances = by_address
        self._unhealthy &= self._instances.keys()
        before, self._members = self._members, {}
        for address, instance in used.items():
            member = before.pop(address, None)
            if member is None:
                member = self._leaving.pop(address, None) or Member()
                member.begin(instance, self._now() + self._slow_start_ns, is_healthy=address not in self._unhealthy)
            member.instance = instance
            self._members[address] = member
        self._leaving |= {address: member for address, member in before.items() if member.in_flight}
        self._arrange()

    def mark(self, address: str, *, healthy: bool) -> None:
        """What a health check says of it. An unhealthy one gets no calls. Nothing happens if it is not there."""
        if address not in self._instances:
            return
        (self._unhealthy.discard if healthy else self._unhealthy.add)(address)
        if address in self._members:
            self._members[address].is_healthy = healthy
            self._arrange()

    def events(self) -> AsyncIterator[BalancerEvent]:
        return self._events.read()

    def _choose(self, key: str | None, avoid: Collection[str]) -> Member:
        if self._policy.by_key and key is None:
            raise BadRequest(f"the policy {self._policy_name} chooses by key: pick(key)")
        if self._readmit_at_ns and self._readmit_at_ns <= self._now():
            self._readmit()
        if not self._candidates.members:
            raise Unavailable(f"there is no instance to call: {self!r}")
        candidates = self._candidates if self._policy.by_key else self._near()
        if avoid:
            if isinstance(avoid, str):
                raise BadRequest(f"avoid is a list of addresses, not one text: [{avoid!r}]")
            candidates = without(avoid, candidates) or without(avoid, self._candidates) or candidates
        if self._slow_start_ns:
            candidates = self._without_cold(candidates)
        return self._policy.choose(candidates, key or "")

    def _near(self) -> Candidates:
        """The caller's own zone. If that has less than its part of the instances, the others get what is too much for it, as in Envoy.

        This assumes that each zone has equally many callers."""
        own = self._zones.get(self._zone or "")
        if own is None or len(self._zones) == 1:
            return self._candidates
        fair = len(self._candidates.members) / len(self._zones)
        if self._rng.random() < len(own.members) / fair:
            return own
        spare = [max(0, len(each.members) - fair) for each in self._zones.values()]
        return self._rng.choices(list(self._zones.values()), spare)[0]

    def _without_cold(self, candidates: Candidates) -> Candidates:
        """Those in their slow start are left out by chance, less and less often."""
        now, warm = self._now(), list[Member]()
        for member in candidates.members:
            share = 1 - (member.warm_at_ns - now) / self._slow_start_ns
            if share >= 1 or self._rng.random() < max(share, SLOW_START_SHARE_MIN):
                warm.append(member)
        return candidates if len(warm) in (0, len(candidates.members)) else Candidates(warm)

    def _count_available(self) -> int:
        return sum(member.is_available for member in self._members.values())

    def _arrange(self) -> None:
        """Find out who gets calls, after a change."""
        members = list(self._members.values())
        available = [member for member in members if member.is_available]
        is_panicking = len(available) < self._panic_below * len(members)
        self._candidates = Candidates(members if is_panicking else available)
        zones: dict[str, list[Member]] = {}
        for member in self._candidates.members if self._zone is not None else ():
            zones.setdefault(member.instance.zone, []).append(member)
        self._zones = {zone: Candidates(each) for zone, each in zones.items()}
        self._readmit_at_ns = min((member.ejected_until_ns for member in members if member.ejected_until_ns), default=0)
        if is_panicking != self._is_panicking:
            self._is_panicking = is_panicking
            self._tell((Panicking if is_panicking else PanicEnded)(len(available), len(members)))

    def _readmit(self) -> None:
        now = self._now()
        for member in self._members.values():
            if member.ejected_until_ns and member.ejected_until_ns <= now:
                member.ejected_until_ns = 0
                member.warm_at_ns = now + self._slow_start_ns
                self._tell(Readmitted(member.instance))
        self._arrange()

    def _end(self, member: Member, elapsed_ns: int, succeeded: bool | None) -> None:
        """`succeeded`: None if that is not known."""
        member.in_flight -= 1
        if not member.in_flight:
            self._leaving.pop(member.instance.address, None)
        self._policy.record(member, elapsed_ns, succeeded)
        if succeeded:
            member.failure_count = member.ejection_count = 0
        elif succeeded is False:
            member.failure_count += 1
            if self._is_to_be_ejected(member):
                self._eject(member)

    def _is_to_be_ejected(self, member: Member) -> bool:
        """One that was ejected is so again by its next failure: no success has ended the row."""
        if not 0 < self._eject_after <= member.failure_count or member.ejected_until_ns:
            return False
        ejected_count = sum(each.ejected_until_ns > 0 for each in self._members.values())
        return ejected_count + 1 <= self._ejected_share * len(self._members) and self._members.get(member.instance.address) is member

    def _eject(self, member: Member) -> None:
        member.ejection_count += 1
        seconds = min(self._eject_for * member.ejection_count, EJECTION_S_MAX)
        member.ejected_until_ns = self._now() + round(seconds * 1e9)
        self._tell(Ejected(member.instance, seconds, member.failure_count))
        self._arrange()

    def _tell(self, event: BalancerEvent) -> None:
        LOG.log(logging.WARNING if isinstance(event, Ejected | Panicking) else logging.INFO, "balancer %s: %s", self.name, event)
        self._events.tell(event)
        if observer is not None:
            observer.told(self.name, event)


def without(avoid: Collection[str], candidates: Candidates) -> Candidates | None:
    """None if nobody is left."""
    others = [member for member in candidates.members if member.instance.address not in avoid]
    return Candidates(others) if others else None


class Pick:
    """One call to an instance, which is chosen when its block begins."""

    __slots__ = ("_avoid", "_balancer", "_began_ns", "_has_failed", "_key", "_member")

    def __init__(self, balancer: Balancer, key: str | None, avoid: Collection[str]) -> None:
        self._balancer = balancer
        self._key = key
        self._avoid = avoid
        self._has_failed = False

    def fail(self) -> None:
        """The instance has failed though the block raises nothing: it answered with an error, such as HTTP 503."""
        self._has_failed = True

    def __enter__(self) -> Instance:
        self._member = self._balancer._choose(self._key, self._avoid)
        self._member.in_flight += 1
        self._began_ns = self._balancer._now()
        return self._member.instance

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        balancer = self._balancer
        failed = has_failed(error, balancer._failures)
        succeeded = None if failed is None else not (failed or self._has_failed)
        balancer._end(self._member, balancer._now() - self._began_ns, succeeded)

    async def __aenter__(self) -> Instance:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.__exit__(kind, error, trace)
