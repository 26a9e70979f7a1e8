"""Records the transactions of a test, crashes them, and drives their recovery.

Invariant: a crashed transaction does nothing further. Its branches are finished as after a real crash, from the coordinator's log.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Literal

from quorate import clock
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.node.node import Node
from quorate.steps import run_at_once
from quorate.testing.application import POLL_S
from quorate.transactions.application.core.life_cycle import LifeCycle, Status
from quorate.transactions.application.core.transaction import Transaction
from quorate.transactions.model.commands import Decision, Expiry
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.records import GROUP, Branch, State
from quorate.transactions.model.resources import BranchId
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.coordinator.driver import SCAN_INTERVAL_MS, PhaseTwoDriver
from quorate.transactions.node.groups import expire
from quorate.transactions.node.service import TransactionsService

CrashPoint = Literal["before_decision", "after_decision", "before_rollback"]
CRASH_POINTS = {"before_decision": Status.DECIDING, "after_decision": Status.COMMITTING, "before_rollback": Status.ROLLING_BACK}


class SimulatedCrash(Exception):
    """Ends the block of a transaction that `InProcessCluster.crash_transaction` has crashed."""


class Transactions:
    """The transactions that have begun during one test."""

    def __init__(self, node: Node) -> None:
        self.begun: list[Transaction] = []
        self.crash_at: Status | None = None
        """The status at which the next transaction crashes."""
        self.crash_label: str | None = None
        self._node = node
        self._crashed: list[tuple[Transaction, set[BranchId]]] = []
        """The crashed transactions, with the branches that they had at that moment. A rollback in the background removes some."""

    @property
    def driver(self) -> PhaseTwoDriver:
        [driver] = [service.driver for service in self._node.services if isinstance(service, TransactionsService)]
        assert driver is not None, "the only node is the leader"
        return driver

    def on_transition(self, life: LifeCycle, status: Status) -> None:
        transaction = next((each for each in self.begun if each._life is life), None) if status is self.crash_at else None
        if transaction is not None and self.crash_label in (None, transaction._registrar.label):
            self.crash_at = None
            held = {BranchId(life.log.id, life.gid, branch) for branch in transaction._registrar.branches}
            self._crashed.append((transaction, held))
            life.simulate_crash(Outcome.COMMITTED if status is Status.COMMITTING else life.outcome)
            life.log.own_outcomes.pop(life.gid, None)
            if status is Status.DECIDING:
                life.log.spawn(transaction._branches.abandon())  # A database rolls back the unprepared work of a process that has died.
            transaction._registrar.participants.finishing |= held  # The worker ignores the orders for these branches.
            raise SimulatedCrash(f"the test has crashed transaction {transaction.gid}")

    async def recover(self, timeout_s: float, advance: Callable[[int], Awaitable[None]]) -> None:
        """Returns once the cluster has finished every transaction whose block has ended."""
        machine, deadline = self.driver.machine, clock.monotonic() + timeout_s
        ended = [each for each in self.begun if each._life.status in (Status.IN_DOUBT, Status.COMMITTED, Status.ROLLED_BACK)]
        self.release_branches()
        abandoned = [Expiry(each.gid, each._life.log.worker) for each in ended if each.gid in machine.unfinished]
        await expire(self._node, self._node.replica(GROUP), abandoned)
        run_at_once(self.driver.retry(self._node.clock.now_ms()))
        while problems := [f"transaction {each.gid}: {problem}" for each in ended for problem in self._unfinished_work(each.gid)]:
            if clock.monotonic() > deadline:
                raise AssertionError(f"recovery did not finish within {timeout_s:g} s: {'; '.join(problems)}")
            if not any(each._registrar.participants.finishing for each in ended):  # Otherwise, skipping time could make a handler time out.
                await advance(SCAN_INTERVAL_MS)
            await asyncio.sleep(POLL_S)
        for each in ended:
            if each.gid in machine.unfinished:
                each._life.learn(Outcome.MIXED)
            elif each.outcome not in (Outcome.COMMITTED, Outcome.MIXED):
                decision = machine.outcome(each.gid)
                is_committed = isinstance(decision, Decision) and decision.state == State.COMMITTED
                each._life.learn(Outcome.COMMITTED if is_committed else Outcome.ROLLED_BACK)

    def release_branches(self) -> None:
        """Lets the workers finish the branches of the crashed transactions."""
        while self._crashed:
            transaction, held = self._crashed.pop()
            transaction._registrar.participants.finishing -= held

    def _unfinished_work(self, gid: str) -> Iterator[str]:
        record = self.driver.machine.unfinished.get(gid)
        if record is not None and (record.open_branches or not record.is_mixed):
            yield ", ".join(f"{branch.id} {self._describe(gid, branch)}" for branch in record.open_branches)
        for replica in self._node.replicas:
            if isinstance(replica.machine, KeyValueMachine) and any(gid in str(id) for id in replica.machine.store.locks.branches):
                yield f"keys of the group {replica.group} are still locked"
            elif isinstance(replica.machine, TopicsMachine) and any(gid in id for id in replica.machine.held):
                yield "its messages are still held"

    def _describe(self, gid: str, branch: Branch) -> str:
        if not self.driver.capable_workers(branch):
            return "needs a running Coordinator that has declared it"
        attempts = self.driver.attempts(gid, branch.id)
        return f"failed with {attempts.error}" if attempts is not None and attempts.error else "is unfinished"
