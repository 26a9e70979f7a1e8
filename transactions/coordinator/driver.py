"""What the coordinator's leader does beyond answering: roll back what nobody will decide, and have decisions carried out.

The rule: everything follows from the log and may be done twice. The driver holds only what may be lost with the leader: who is connected,
how often a branch was tried, and when next. It has no clock and does no I/O.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from quorate.backoff import Backoff
from quorate.transactions.commands import Expiry
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.records import Branch, Mode, State, Transaction, capability

SILENT_MS = 5_000
"""A process that has not been heard for so long is taken for dead: what it has begun and not decided is rolled back. Processes say every
second that they live."""
LOST_MS = 1_500
"""The same once its connection was closed: it has so long to come back, as it does when only the network or a node failed."""
GRACE_MS = 400
"""The process that decided carries the decision out itself; only what it has not done by then is given to others."""
BACKOFF_MS = Backoff(250, 30_000)
"""The delays between the attempts to finish a branch, which never stop."""
LOOK_MS = 200
"""How often the leader looks through the unfinished transactions, while there are any."""
LOOKED_AT_MAX = 2_000
"""Transactions that one look goes through, in a few milliseconds; the next one goes on from there."""
EXPIRED_MAX = 500
"""Transactions that one command rolls back."""


class Order(NamedTuple):
    """A decision for one branch, on its way to a process that can carry it out."""

    transaction: Transaction
    branch: Branch

    @property
    def commit(self) -> bool:
        return self.transaction.state == State.COMMITTED


@dataclass(slots=True, eq=False)
class Worker:
    """A connected process that carries out decisions."""

    id: str
    capabilities: frozenset[str]
    """See `capability`."""
    send: Callable[[Order], None]
    heard_ms: int
    lost_ms: int | None = None
    """When its connection was closed."""

    def is_gone(self, now_ms: int) -> bool:
        return now_ms - self.heard_ms >= SILENT_MS or (self.lost_ms is not None and now_ms - self.lost_ms >= LOST_MS)


@dataclass(slots=True)
class Attempts:
    """At one branch."""

    count: int = 0
    next_ms: int = 0
    error: str = ""
    """What the last one met."""


@dataclass(slots=True)
class Due:
    """What is to be done now."""

    orders: list[tuple[Worker, Order]] = field(default_factory=list)
    expired: list[Expiry] = field(default_factory=list)


class Driver:
    """Of one node, for as long as it leads."""

    def __init__(self, machine: CoordinatorMachine, now_ms: int) -> None:
        self.workers: dict[str, Worker] = {}
        self.machine = machine
        self._began_ms = now_ms
        self._attempts: dict[str, dict[str, Attempts]] = {}
        """At the open branches of decided transactions, by gid and branch."""
        self._decided: list[str] = []
        self._left: Iterator[str] = iter(())
        """What is still to be looked at before it begins anew."""

    # What happens

    def on_worker(self, worker: Worker) -> None:
        """A process has connected, perhaps again: what it can carry out need not wait for the next attempt."""
        self.workers[worker.id] = worker
        for gid, of_branches in self._attempts.items():
            transaction = self.machine.unfinished.get(gid)
            for branch in transaction.open_branches if transaction is not None else ():
                if branch.id in of_branches and capability(branch) in worker.capabilities:
                    of_branches[branch.id].next_ms = worker.heard_ms

    def on_heard(self, id: str, now_ms: int) -> bool:
        """The process lives. False if it is not known here, and should connect anew."""
        worker = self.workers.get(id)
        if worker is None or worker.lost_ms is not None:
            return False
        worker.heard_ms = now_ms
        return True

    def on_decided(self, gid: str) -> None:
        """Look at this one first."""
        self._decided.append(gid)

    def on_failed(self, gid: str, branch: str, error: str) -> None:
        """A process could not carry out an order."""
        if (attempts := self.attempts(gid, branch)) is not None:
            attempts.error = error

    def retry(self, now_ms: int, *, gid: str = "", database: str = "") -> int:
        """Do not wait for the next attempt at the branches of a transaction, or in a database. How many there are."""
        count = 0
        for each in [gid] if gid else list(self.machine.unfinished):
            transaction = self.machine.unfinished.get(each)
            if transaction is None or transaction.state == State.ACTIVE:
                continue
            for branch in transaction.open_branches:
                if not database or capability(branch) == f"database:{database}":
                    count += 1
                    if (attempts := self.attempts(each, branch.id)) is not None:
                        attempts.next_ms = now_ms
        return count

    def attempts(self, gid: str, branch: str) -> Attempts | None:
        return self._attempts.get(gid, {}).get(branch)

    def able(self, branch: Branch) -> list[Worker]:
        """The connected processes that can finish the branch."""
        needed = capability(branch)
        return [worker for worker in self.workers.values() if needed in worker.capabilities and worker.lost_ms is None]

    # What to do

    def wait_ms(self) -> int | None:
        """Until the next look; None if there is nothing to wait for."""
        return LOOK_MS if self.machine.unfinished else None

    def look(self, now_ms: int, unix_ms: int) -> Due:
        """Go through unfinished transactions: those just decided, and the next of all others."""
        due = Due()
        for worker in [worker for worker in self.workers.values() if worker.is_gone(now_ms)]:
            del self.workers[worker.id]
        decided, self._decided = self._decided, []
        for gid in (*decided, *self._next()):
            transaction = self.machine.unfinished.get(gid)
            if transaction is None:
                continue
            caller = self.workers.get(transaction.worker)
            if transaction.state == State.ACTIVE:
                if transaction.deadline_ms <= unix_ms:
                    due.expired.append(Expiry(transaction.gid))
                elif transaction.worker and caller is None and self._had_time(transaction, now_ms, unix_ms):
                    due.expired.append(Expiry(transaction.gid, transaction.worker))
            else:
                is_done_by_caller = caller is not None and caller.lost_ms is None and unix_ms - transaction.decided_ms < GRACE_MS
                self._carry_out(transaction, now_ms, due, spared=transaction.worker if is_done_by_caller else "")
        del due.expired[EXPIRED_MAX:]
        return due

    def _next(self) -> list[str]:
        unfinished = self.machine.unfinished
        found = list(islice(self._left, LOOKED_AT_MAX))
        if len(found) < LOOKED_AT_MAX:
            self._attempts = {gid: attempts for gid, attempts in self._attempts.items() if gid in unfinished}
            self._left = iter(list(unfinished))
            found += islice(self._left, LOOKED_AT_MAX - len(found))
        return found

    def _had_time(self, transaction: Transaction, now_ms: int, unix_ms: int) -> bool:
        """Whether its caller could have connected to this leader."""
        return now_ms - self._began_ms >= SILENT_MS and unix_ms - transaction.began_ms >= SILENT_MS

    def _carry_out(self, transaction: Transaction, now_ms: int, due: Due, *, spared: str) -> None:
        """An order for each branch whose time has come, but for those that the process `spared` is at."""
        for branch in transaction.due_branches:
            if spared and branch.worker == spared:
                continue
            attempts = self._attempts.setdefault(transaction.gid, {}).setdefault(branch.id, Attempts())
            if attempts.next_ms > now_ms:
                continue
            worker = self._worker_for(branch, attempts)
            if worker is not None:
                attempts.next_ms = now_ms + BACKOFF_MS.delay(attempts.count)
                attempts.count += 1
                due.orders.append((worker, Order(transaction, branch)))

    def _worker_for(self, branch: Branch, attempts: Attempts) -> Worker | None:
        """Returns the process that worked on the branch, if it is alive, and for later attempts the others in turn.

        A saga step has no barrier in a database, so it stays with its own process until that reports a failure: only that process knows
        whether the step, or its compensation, is still running."""
        able = self.able(branch)
        able.sort(key=lambda worker: worker.id != branch.worker)
        if able and able[0].id == branch.worker and branch.mode == Mode.ACTION and not branch.resource and not attempts.error:
            return able[0]
        return able[attempts.count % len(able)] if able else None
