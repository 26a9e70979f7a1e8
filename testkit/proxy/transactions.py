"""Fault transactions: sets of faults that are applied atomically and expire after a time to live.

- A transaction is fully validated first, and then changes all of its links in one iteration of the event loop.
- Several transactions can be active at once. If they overlap on a link, only the newest one applies. When the newest one ends, the previous
  one applies again.
- Submitting a transaction with the ID of an active transaction replaces the active one atomically. The replacement counts as the newest.
- A transaction ends when it is healed or expires. Healing a transaction that has already ended changes nothing and reports how it ended.
  Healing an unknown transaction is an error.
"""

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from quorate.clock import NS_PER_S, Cancellable
from quorate.cluster.client.faults import PERIODS_MAX
from quorate.errors import BadRequest, Overloaded
from quorate.testkit.engine_simulator.faults.shapes import LinkChange, Pair
from quorate.testkit.proxy.api.payloads import TransactionPayload
from quorate.testkit.proxy.fault import Fault, no_fault
from quorate.testkit.proxy.network import ProxyNetwork
from quorate.testkit.proxy.planning import plan_faults
from quorate.testkit.proxy.selectors import FindLeader, Selection, ShapeSchedule

TRANSACTIONS_MAX = 256
EXPIRY_TIMER = 0
"""The key of the expiry timer in `FaultTransaction.timers`."""
ENDED_KEPT = 1_000
"""The number of ended fault transactions (sets of faults) whose outcome is remembered."""


class UnknownTransaction(BadRequest):
    """No active or recently ended fault transaction has this ID."""


@dataclass(slots=True, eq=False)
class FaultTransaction:
    id: str
    seed: int
    faults: dict[Pair, Fault]
    began_ns: int
    until_ns: int
    since_ns: int
    """The time since which these faults have been set. Unlike `began_ns`, it is kept when the transaction is renewed."""
    resting: set[Pair] = field(default_factory=set)
    """The links that are temporarily open because a time-varying partition, such as `flapping`, is between two cuts."""
    intermittent: frozenset[Pair] = frozenset()
    """All links of the time-varying partitions."""
    effects: Counter[str] = field(default_factory=Counter)
    """What this transaction has done to frames and connections."""
    timers: dict[int, Cancellable] = field(default_factory=dict)
    """The expiry timer, and the timer for the next step of each time-varying partition."""

    def __repr__(self) -> str:
        return f"<Transaction {self.id} seed={self.seed} links={len(self.faults)} resting={len(self.resting)}>"


@dataclass(frozen=True, slots=True)
class _Ended:
    how: str
    effects: Counter[str]


class FaultTransactions:
    def __init__(self, network: ProxyNetwork, find_leader: FindLeader) -> None:
        self._network = network
        self._find_leader = find_leader
        self.active: dict[str, FaultTransaction] = {}
        """The active transactions by ID, oldest first."""
        self._ended: OrderedDict[str, _Ended] = OrderedDict()
        self.past: deque[tuple[FaultTransaction, int]] = deque(maxlen=PERIODS_MAX)
        """The transactions that ended or were replaced most recently, each with the time of its end."""
        self._in_force: dict[Pair, FaultTransaction] = {}
        self._changed = asyncio.Event()

    async def put(self, payload: TransactionPayload) -> tuple[FaultTransaction, dict[str, list[str]]]:
        """Starts a fault transaction, which is a set of faults that is applied atomically.

        Returns a pair. The first element is the new transaction. The second maps the ID of each other transaction to the links on which the
        new transaction overrides it. If this method raises `BadRequest` or `Unavailable`, nothing has changed.
        """
        network = self._network
        selection = await Selection.of(payload.faults, tuple(network.nodes), tuple(network.links), payload.seed, self._find_leader)
        faults, schedules = plan_faults(payload.faults, selection, {pair: link.mode for pair, link in network.links.items()})
        # There is no await until all links have changed, so no other task can see a partial update.
        if payload.id not in self.active and len(self.active) >= TRANSACTIONS_MAX:
            raise Overloaded(f"the limit of {TRANSACTIONS_MAX} active fault transactions has been reached; heal some of them first")
        now_ns = network.timing.now_ns()
        transaction = FaultTransaction(payload.id, payload.seed, faults, now_ns, now_ns + round(payload.ttl_s * NS_PER_S), now_ns)
        taken: dict[str, list[str]] = {}
        for pair in faults:
            if (in_force := self._in_force.get(pair)) is not None and in_force.id != transaction.id:
                taken.setdefault(in_force.id, []).append(network.links[pair].name)
        if (renewed := self.active.get(payload.id)) is not None and renewed.faults == faults:
            transaction.effects, transaction.since_ns = renewed.effects, renewed.since_ns
        elif renewed is not None:
            self.past.append((renewed, now_ns))
        before = self._remove(payload.id)
        self.active[transaction.id] = transaction
        transaction.resting = {pair for schedule in schedules for step in schedule.steps for pair in step.pairs}
        transaction.intermittent = frozenset(transaction.resting)
        self._begin(transaction, schedules)
        links: list[str] = [network.links[pair].name for pair in faults]
        network.events.add("faults", id=transaction.id, seed=transaction.seed, ttl_s=payload.ttl_s, links=[*links])
        self._apply({*faults, *before})
        await network.adjust()
        return transaction, taken

    def _begin(self, transaction: FaultTransaction, schedules: Sequence[ShapeSchedule]) -> None:
        transaction.timers[EXPIRY_TIMER] = self._network.timing.call_at(transaction.until_ns, lambda: self._expire(transaction))
        for number, schedule in enumerate(schedules, EXPIRY_TIMER + 1):
            steps = iter(schedule)
            self._step(transaction, next(steps), apply=False)
            self._schedule_next(transaction, number, steps)

    def _schedule_next(self, transaction: FaultTransaction, number: int, steps: Iterator[LinkChange]) -> None:
        """Schedules the next step of a time-varying partition."""
        step = next(steps, None)
        if step is None or transaction.began_ns + step.after_ns >= transaction.until_ns:
            return

        def take() -> None:
            self._step(transaction, step)
            self._schedule_next(transaction, number, steps)

        transaction.timers[number] = self._network.timing.call_at(transaction.began_ns + step.after_ns, take)

    def _step(self, transaction: FaultTransaction, step: LinkChange, *, apply: bool = True) -> None:
        if step.cut:
            transaction.resting.difference_update(step.pairs)
        else:
            transaction.resting.update(step.pairs)
        if apply:
            links = [self._network.links[pair].name for pair in step.pairs]
            self._network.events.add("step", id=transaction.id, cut=step.cut, links=[*links])
            self._apply(step.pairs)
            self._changed.set()

    def _expire(self, transaction: FaultTransaction) -> None:
        if self.active.get(transaction.id) is transaction:
            self._end(transaction.id, "expired")
            self._changed.set()

    async def heal(self, id: str | None = None) -> dict[str, str]:
        """Removes the faults of one fault transaction, or of all active fault transactions if `id` is None.

        Returns the outcome of each transaction by ID. The outcome is "healed", or the earlier outcome if the transaction had already ended.
        """
        if id is not None and id not in self.active:
            if id not in self._ended:
                active_ids = ", ".join(self.active) or "none"
                raise UnknownTransaction(f"unknown fault transaction {id!r}; active transactions: {active_ids}")
            return {id: self._ended[id].how}
        chosen = [id] if id is not None else list(self.active)
        for one in chosen:
            self._end(one, "healed")
        await self._network.adjust()
        return dict.fromkeys(chosen, "healed")

    def effects_of(self, id: str) -> dict[str, int]:
        """Returns the nonzero effects of a transaction that has ended recently."""
        return dict(+self._ended[id].effects)

    def _end(self, id: str, how: str) -> None:
        self._ended[id] = _Ended(how, self.active[id].effects)
        self.past.append((self.active[id], self._network.timing.now_ns()))
        pairs = self._remove(id)
        self._ended.move_to_end(id)
        while len(self._ended) > ENDED_KEPT:
            self._ended.popitem(last=False)
        self._network.events.add(how, id=id)
        self._apply(pairs)

    def _remove(self, id: str) -> list[Pair]:
        """Removes a fault transaction, cancels its timers and returns the links that it affected."""
        gone = self.active.pop(id, None)
        if gone is None:
            return []
        for timer in gone.timers.values():
            timer.cancel()
        return list(gone.faults)

    def _apply(self, pairs: Sequence[Pair] | set[Pair]) -> None:
        """Gives each link the fault of the newest active fault transaction that includes the link.

        If the link already has that transaction's fault, the link is left alone, so that its frame numbering does not restart.
        """
        network = self._network
        for pair in sorted(pairs):
            newest = None
            for transaction in self.active.values():
                if pair in transaction.faults and pair not in transaction.resting:
                    newest = transaction
            if newest is self._in_force.get(pair):
                continue
            link = network.links[pair]
            if newest is None:
                del self._in_force[pair]
                link.set(no_fault(link.mode), network.seed, "")
            else:
                self._in_force[pair] = newest
                link.set(newest.faults[pair], newest.seed, newest.id, newest.effects)

    async def maintain_ports(self) -> None:
        """Starts and stops the ports' listeners whenever a timer changes the faults. This task runs for the lifetime of the proxy."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._network.adjust()
