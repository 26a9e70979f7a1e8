"""Finishes abandoned branches in the cluster's own groups. The nodes do this without the help of any application process.

This module never decides the outcome of an individual branch. The leader of the branch's group reads the decision from its node's replica
of the coordinator's log, and applies that decision. The coordinator's leader then sees the result in its own replica of the group, and
records the result in the log. If the log has no record of the transaction, the coordinator's leader first writes a rollback decision,
because the application might otherwise still commit the transaction.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

from msgpack import packb

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.prepared import outcome
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import BranchOutcome
from quorate.cluster.node.services import HostingNode
from quorate.errors import QuorateError
from quorate.tasks import gather_all
from quorate.transactions.model.commands import Decision, Expire, Expiry, Finish, Report
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.records import ACTIVE, AS_DECIDED, COMMITTED, BranchState, began_ms
from quorate.transactions.model.resources import TOPICS, BranchId, name_of_group
from quorate.transactions.model.topics.records import gid_of
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.coordinator.driver import BranchOrder, ConnectedWorker, PhaseTwoDriver
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
lazy from quorate.cluster.replica.replica import Replica

ABANDONED_AFTER_S = 0.4
"""The time after which a prepared branch is presumed abandoned. It is also the pause between passes over a group's prepared branches.

The application usually finishes a branch within milliseconds.
"""
SLICE_COUNT, SLICE_PAUSE_S = 250, 0.02
"""The number of prepared branches that are examined at once, and the pause between two such slices.

A slice takes a few milliseconds, so a pass over any number of branches does not delay other requests.
"""
UNKNOWN_TIMEOUT_S = 2.0
"""The time after which a prepared branch is presumed abandoned if its transaction is not in the log.

A running application requests the decision immediately, and repeats the request after a leader change.
"""
CALL_TIMEOUT_S = 5.0

STATES = {
    BranchOutcome.COMMITTED: BranchState.COMMITTED,
    BranchOutcome.ROLLED_BACK: BranchState.ROLLED_BACK,
    BranchOutcome.UNKNOWN: BranchState.HEURISTIC,
}


async def _slices[T](items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    for start in range(0, len(items), SLICE_COUNT):
        if start:
            await asyncio.sleep(SLICE_PAUSE_S)
        yield items[start : start + SLICE_COUNT]


async def finish_prepared(node: HostingNode, replica: Replica, machine: KeyValueMachine, coordinator: str) -> None:
    """Finishes abandoned prepared branches while this node leads the group.

    `coordinator` is the name of the group that stores the decisions.
    """
    prepared = asyncio.Event()
    machine.on_prepared = prepared.set
    try:
        while True:
            if not machine.store.locks.branches:
                prepared.clear()
                await prepared.wait()
            listed = list(machine.store.locks.branches)
            await asyncio.sleep(ABANDONED_AFTER_S)
            # The next pass retries after an error. A cluster whose consensus engine can lose decisions does not host the coordinator.
            with suppress(QuorateError):
                async for ids in _slices(listed):
                    left = [branch for id in ids if id in machine.store.locks.branches and (branch := BranchId.parse(id)) is not None]
                    if left:
                        await _finish_as_decided(node.replica(coordinator), replica, left)
    finally:
        machine.on_prepared = None


async def _finish_as_decided(log: Replica, replica: Replica, branches: list[BranchId]) -> None:
    """Applies the decisions to branches. Skips a branch if its transaction is undecided or belongs to another coordinator."""
    await log.barrier(timeout=CALL_TIMEOUT_S)
    machine = log.machine
    assert isinstance(machine, CoordinatorMachine), machine
    finishes = []
    for branch in branches:
        if branch.coordinator != machine.id:
            continue
        result = machine.outcome(branch.gid)
        if isinstance(result, Decision) and result.state != ACTIVE:
            finishes.append(commands.finish(str(branch), began_ms(branch.gid), commit=result.state == COMMITTED))
    await gather_all([replica.propose(commands.encode(finish), timeout=CALL_TIMEOUT_S) for finish in finishes])


async def roll_back_unknown(node: HostingNode, log: Replica, machine: CoordinatorMachine) -> None:
    """Rolls back transactions that have prepared branches but are not in the log. Runs while this node is the coordinator's leader."""
    seen: set[tuple[str, str]] = set()
    while True:
        await asyncio.sleep(UNKNOWN_TIMEOUT_S)
        unknown: set[tuple[str, str]] = set()
        for replica in list(node.replicas):
            with suppress(QuorateError):  # The next pass retries.
                # A replica that is far behind could still have a branch of a transaction that has committed and been forgotten.
                if any(group == replica.group for group, _ in seen):
                    await replica.barrier(timeout=CALL_TIMEOUT_S)
                async for gids in _waiting_gids(replica, machine.id):
                    found = {(replica.group, gid) for gid in gids if not machine.knows(gid)}
                    unknown |= found
                    await expire(node, log, [Expiry(gid) for _, gid in sorted(found & seen)])
        seen = unknown


async def _waiting_gids(replica: Replica, coordinator: str) -> AsyncIterator[list[str]]:
    """Yields, in slices, the gids of a replica's prepared branches or held messages that wait for the coordinator's decision."""
    if isinstance(replica.machine, KeyValueMachine):
        async for ids in _slices(list(replica.machine.store.locks.branches)):
            yield [branch.gid for id in ids if (branch := BranchId.parse(id)) is not None and branch.coordinator == coordinator]
    elif isinstance(replica.machine, TopicsMachine):
        async for messages in _slices(list(replica.machine.held.values())):
            yield [gid_of(each.id) for each in messages if not each.decider]


async def expire(node: HostingNode, log: Replica, expired: list[Expiry]) -> None:
    if expired:
        with suppress(QuorateError):  # These transactions will be found again by the next scan, on this leader or its successor.
            await log.propose(stamped(node.unix_ms(), packb(Expire(expired).row)), timeout=CALL_TIMEOUT_S)


def _messages_state(machine: TopicsMachine, id: str, *, commit: bool) -> BranchState | None:
    """Returns the outcome of a transaction's messages, or None if they are still held."""
    if id in machine.held:
        return None
    state = machine.outcomes.get(id)
    if state is None:
        return BranchState.HEURISTIC if commit else BranchState.ROLLED_BACK
    return AS_DECIDED[state]


class GroupWorker:
    """The worker that the coordinator's leader uses for branches in the cluster's own groups. It records the outcomes of those branches in
    the log.
    """

    def __init__(self, node: HostingNode, log: Replica, machine: CoordinatorMachine, driver: PhaseTwoDriver) -> None:
        self._node = node
        self._log = log
        self._machine = machine
        self._driver = driver
        groups = [replica.group for replica in node.replicas if isinstance(replica.machine, KeyValueMachine)]
        self._groups = {TOPICS: TOPICS} | {name_of_group(group): group for group in groups}
        """The name of the group behind each resource name."""
        self._orders: dict[str, list[BranchOrder]] = {}
        """The orders of the current scan, by group. They share a read barrier and log entries."""
        self._capabilities = frozenset(f"database:{resource}" for resource in self._groups)

    def offer(self) -> None:
        """Registers this worker with the driver, or renews its heartbeat."""
        worker = ConnectedWorker(f"node {self._node.name}", self._capabilities, self._on_order, self._node.clock.now_ms())
        self._driver.workers[worker.id] = worker

    def _on_order(self, order: BranchOrder) -> None:
        group = self._groups[order.branch.resource]
        if group not in self._orders:
            self._node.start(self._record_outcomes(group))
        self._orders.setdefault(group, []).append(order)

    async def _record_outcomes(self, group: str) -> None:
        """Records in the log the outcomes of the ordered branches that the group has finished. The driver retries the other branches."""
        orders = self._orders.pop(group)
        try:
            replica = self._node.replica(group)
            await replica.barrier(timeout=CALL_TIMEOUT_S)
            for start in range(0, len(orders), SLICE_COUNT):
                states = [(order, self._state_in(replica, order)) for order in orders[start : start + SLICE_COUNT]]
                if reports := [Report(order.transaction.gid, order.branch.id, state, "") for order, state in states if state is not None]:
                    await self._log.propose(stamped(self._node.unix_ms(), packb(Finish(reports).row)), timeout=CALL_TIMEOUT_S)
        except QuorateError as error:
            for order in orders:
                self._driver.on_failed(order.transaction.gid, order.branch.id, f"{type(error).__name__}: {error}")

    def _state_in(self, replica: Replica, order: BranchOrder) -> BranchState | None:
        """Returns the outcome of a branch, or None if its group has not finished the branch yet."""
        gid, branch = order.transaction.gid, order.branch
        if isinstance(replica.machine, TopicsMachine):
            return _messages_state(replica.machine, gid + branch.id.removeprefix(TOPICS), commit=order.commit)
        assert isinstance(replica.machine, KeyValueMachine), replica.machine
        store, id = replica.machine.store, str(BranchId(self._machine.id, gid, branch.id))
        return None if id in store.locks.branches else STATES[outcome(store, id, began_ms(gid), commit=order.commit).outcome]
