"""Fault transactions: they apply atomically, and the proxy ends them after their time to live.

The rules:
- A transaction changes all its links in one turn of the loop, after everything about it was checked.
- Several may be active at once. On a link that several name only the newest applies; when it ends, the one before it applies again.
- Putting the id of an active transaction replaces it in one step, and makes it the newest.
- A transaction ends by heal or by its time to live, whichever is first. Healing one that has ended changes nothing and returns how it
  ended; healing an unknown one is an error.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from quorate.clock import NS_PER_S, Cancellable
from quorate.errors import BadRequest, Overloaded
from quorate.testkit.engine_simulator.faults.shapes import Pair, Step
from quorate.testkit.proxy.api.payloads import TransactionPayload
from quorate.testkit.proxy.fault import Fault, no_fault
from quorate.testkit.proxy.network import ProxyNetwork
from quorate.testkit.proxy.planning import planned
from quorate.testkit.proxy.selectors import FindLeader, Selection, ShapeSchedule

TRANSACTIONS_MAX = 256
END = 0
"""The timer of a transaction's end."""
ENDED_KEPT = 1_000
"""Ids of ended transactions that are still known by how they ended."""


class UnknownTransaction(BadRequest):
    """No transaction of that id is active or known to have ended."""


@dataclass(slots=True, eq=False)
class Transaction:
    id: str
    seed: int
    faults: dict[Pair, Fault]
    began_ns: int
    until_ns: int
    resting: set[Pair] = field(default_factory=set)
    """Links of a changing shape that are open at the moment."""
    timers: dict[int, Cancellable] = field(default_factory=dict)
    """Of its end, and of the next step of each changing shape."""

    def __repr__(self) -> str:
        return f"<Transaction {self.id} seed={self.seed} links={len(self.faults)} resting={len(self.resting)}>"


class Transactions:
    def __init__(self, network: ProxyNetwork, find_leader: FindLeader) -> None:
        self._network = network
        self._find_leader = find_leader
        self.active: dict[str, Transaction] = {}
        """Oldest first."""
        self._ended: OrderedDict[str, str] = OrderedDict()
        self._in_force: dict[Pair, Transaction] = {}
        self._changed = asyncio.Event()

    async def put(self, payload: TransactionPayload) -> tuple[Transaction, dict[str, list[str]]]:
        """Begin it. Also: which links it took over, by the transaction that applied to them. BadRequest, Unavailable: nothing was
        changed."""
        network = self._network
        selection = await Selection.of(payload.faults, tuple(network.nodes), tuple(network.links), payload.seed, self._find_leader)
        faults, schedules = planned(payload.faults, selection, {pair: link.mode for pair, link in network.links.items()})
        # No await from here on: no other task sees it half done.
        if payload.id not in self.active and len(self.active) >= TRANSACTIONS_MAX:
            raise Overloaded(f"{TRANSACTIONS_MAX} fault transactions live already; heal some")
        now_ns = network.timing.now_ns()
        made = Transaction(payload.id, payload.seed, faults, now_ns, now_ns + round(payload.ttl_s * NS_PER_S))
        taken: dict[str, list[str]] = {}
        for pair in faults:
            if (in_force := self._in_force.get(pair)) is not None and in_force.id != made.id:
                taken.setdefault(in_force.id, []).append(network.links[pair].name)
        before = self._remove(payload.id)
        self.active[made.id] = made
        made.resting = {pair for schedule in schedules for step in schedule.steps for pair in step.pairs}
        self._begin(made, schedules)
        links: list[str] = [network.links[pair].name for pair in faults]
        network.events.add("faults", id=made.id, seed=made.seed, ttl_s=payload.ttl_s, links=[*links])
        self._apply({*faults, *before})
        await network.adjust()
        return made, taken

    def _begin(self, made: Transaction, schedules: Sequence[ShapeSchedule]) -> None:
        made.timers[END] = self._network.timing.call_at(made.until_ns, lambda: self._expire(made))
        for number, schedule in enumerate(schedules, END + 1):
            steps = iter(schedule)
            self._step(made, next(steps), apply=False)
            self._schedule_next(made, number, steps)

    def _schedule_next(self, made: Transaction, number: int, steps: Iterator[Step]) -> None:
        """Wait for the next step of a shape."""
        step = next(steps, None)
        if step is None or made.began_ns + step.after_ns >= made.until_ns:
            return

        def take() -> None:
            self._step(made, step)
            self._schedule_next(made, number, steps)

        made.timers[number] = self._network.timing.call_at(made.began_ns + step.after_ns, take)

    def _step(self, made: Transaction, step: Step, *, apply: bool = True) -> None:
        if step.cut:
            made.resting.difference_update(step.pairs)
        else:
            made.resting.update(step.pairs)
        if apply:
            links = [self._network.links[pair].name for pair in step.pairs]
            self._network.events.add("step", id=made.id, cut=step.cut, links=[*links])
            self._apply(step.pairs)
            self._changed.set()

    def _expire(self, made: Transaction) -> None:
        if self.active.get(made.id) is made:
            self._end(made.id, "expired")
            self._changed.set()

    async def heal(self, id: str | None = None) -> dict[str, str]:
        """How each of the named (or all active) has ended: "healed", or what it was already."""
        if id is not None and id not in self.active:
            if id not in self._ended:
                living = ", ".join(self.active) or "none"
                raise UnknownTransaction(f"no fault transaction {id!r}; living: {living}")
            return {id: self._ended[id]}
        chosen = [id] if id is not None else list(self.active)
        for one in chosen:
            self._end(one, "healed")
        await self._network.adjust()
        return dict.fromkeys(chosen, "healed")

    def _end(self, id: str, how: str) -> None:
        pairs = self._remove(id)
        self._ended[id] = how
        self._ended.move_to_end(id)
        while len(self._ended) > ENDED_KEPT:
            self._ended.popitem(last=False)
        self._network.events.add(how, id=id)
        self._apply(pairs)

    def _remove(self, id: str) -> list[Pair]:
        """Its links."""
        gone = self.active.pop(id, None)
        if gone is None:
            return []
        for timer in gone.timers.values():
            timer.cancel()
        return list(gone.faults)

    def _apply(self, pairs: Sequence[Pair] | set[Pair]) -> None:
        """Set each link to the transaction that now applies to it; a link whose transaction is unchanged keeps its count of frames."""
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
                link.set(newest.faults[pair], newest.seed, newest.id)

    async def keep_ports(self) -> None:
        """Open and close ports as faults end by themselves. Runs as long as the proxy."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._network.adjust()
