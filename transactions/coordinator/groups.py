"""Finishes abandoned branches in the cluster's own groups. The nodes do this without the help of any application process.

This module never decides the outcome of an individual branch. The leader of the branch's group reads the decision from its node's replica
of the coordinator's log, and applies that decision. The coordinator's leader then sees the result in its own replica of the group, and
records the result in the log. If the log has no record of the transaction, the coordinator's leader first writes a rollback decision,
because the application might otherwise still commit the transaction.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from msgpack import packb, unpackb

from quorate import logs
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.prepared import outcome
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import BranchOutcome
from quorate.cluster.node.services import HostingNode
from quorate.errors import BadRequest, QuorateError
from quorate.transactions.commands import Decision, Expire, Expiry, Finish, GetOutcome, Report
from quorate.transactions.coordinator.driver import BranchOrder, ConnectedWorker, Driver
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.encoding import Forgotten, stamped
from quorate.transactions.records import AS_DECIDED, BranchState, State, began_ms
from quorate.transactions.resources import TOPICS, BranchId, name_of_group
from quorate.transactions.topics.broker.machine import TopicsMachine
from quorate.transactions.topics.records import gid_of

if TYPE_CHECKING:
    from quorate.cluster.replica.replica import Replica

SCAN_INTERVAL_S = 0.2
"""The interval at which a group's leader checks its prepared branches, while there are any."""
ABANDONED_AFTER_MS = 500
"""The age at which a prepared branch is presumed abandoned. It is also the interval between further queries for the branch's outcome.

The application usually finishes a branch within milliseconds.
"""
QUERIES_MAX = 100
"""The maximum number of branches whose outcome is queried at once."""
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


async def finish_prepared(node: HostingNode, replica: "Replica", machine: KeyValueMachine, coordinator: str) -> None:
    """Finishes abandoned prepared branches while this node leads the group.

    `coordinator` is the name of the group that stores the decisions.
    """
    prepared = asyncio.Event()
    machine.on_prepared = prepared.set
    since: dict[str, int] = {}
    try:
        while True:
            if not machine.store.locks.branches:
                prepared.clear()
                await prepared.wait()
            await asyncio.sleep(SCAN_INTERVAL_S)
            now_ms = node.clock.now_ms()
            since = {id: since.get(id, now_ms) for id in machine.store.locks.branches}
            left = [id for id, since_ms in since.items() if now_ms - since_ms >= ABANDONED_AFTER_MS][:QUERIES_MAX]
            since.update(dict.fromkeys(left, now_ms))
            branches = [branch for id in left if (branch := BranchId.parse(id)) is not None]
            with suppress(BadRequest):  # A cluster whose consensus engine can lose decisions does not host the coordinator.
                log = node.replica(coordinator)
                await asyncio.gather(*(_finish_as_decided(log, replica, branch) for branch in branches))
    finally:
        machine.on_prepared = None


async def _finish_as_decided(log: "Replica", replica: "Replica", branch: BranchId) -> None:
    """Applies the decision to a branch. Does nothing if the transaction is undecided or belongs to another coordinator."""
    with suppress(QuorateError):  # The query is retried later.
        query = GetOutcome(branch.gid)
        result = query.result(unpackb(await log.query(packb(query.row), timeout=CALL_TIMEOUT_S)))
        assert isinstance(log.machine, CoordinatorMachine), log.machine
        if log.machine.id != branch.coordinator:
            return
        if isinstance(result, Forgotten):
            logs.logger().warning("the outcome of a prepared branch is no longer known", group=replica.group, branch=str(branch))
        elif isinstance(result, Decision) and result.state != State.ACTIVE:
            finish = commands.finish(str(branch), began_ms(branch.gid), commit=result.state == State.COMMITTED)
            await replica.propose(commands.encode(finish), timeout=CALL_TIMEOUT_S)


async def roll_back_unknown(node: HostingNode, log: "Replica", machine: CoordinatorMachine) -> None:
    """Rolls back transactions that have prepared branches but are not in the log. Runs while this node is the coordinator's leader."""
    seen: set[str] = set()
    while True:
        await asyncio.sleep(UNKNOWN_TIMEOUT_S)
        stores = [replica.machine.store for replica in node.replicas if isinstance(replica.machine, KeyValueMachine)]
        prepared = [branch for store in stores for id in store.locks.branches if (branch := BranchId.parse(id)) is not None]
        waiting = {branch.gid for branch in prepared if branch.coordinator == machine.id}
        for replica in node.replicas:
            if isinstance(replica.machine, TopicsMachine):
                waiting |= {gid_of(held.id) for held in replica.machine.held.values() if not held.decider}
        unknown = {gid for gid in waiting if not machine.knows(gid)}
        rows = [Expiry(gid) for gid in sorted(unknown & seen)[:QUERIES_MAX]]
        seen = unknown
        await expire(node, log, rows)


async def expire(node: HostingNode, log: "Replica", expired: list[Expiry]) -> None:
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

    def __init__(self, node: HostingNode, log: "Replica", machine: CoordinatorMachine, driver: Driver) -> None:
        self._node = node
        self._log = log
        self._machine = machine
        self._driver = driver
        groups = [replica.group for replica in node.replicas if isinstance(replica.machine, KeyValueMachine)]
        capabilities = frozenset((f"database:{TOPICS}", *(f"database:{name_of_group(group)}" for group in groups)))

        def send(order: BranchOrder) -> None:
            node.start(self._record_outcome(order))

        self._worker = ConnectedWorker(f"node {node.name}", capabilities, send, node.clock.now_ms())

    def offer(self) -> None:
        """Registers this worker with the driver, or renews its heartbeat."""
        self._worker.heartbeat_ms = self._node.clock.now_ms()
        self._driver.workers[self._worker.id] = self._worker

    async def _record_outcome(self, order: BranchOrder) -> None:
        """Records the outcome of a branch in the log, if the branch's group has finished the branch."""
        gid, branch = order.transaction.gid, order.branch
        try:
            group = TOPICS if branch.resource == TOPICS else str(unpackb(branch.details)["group"])
            replica = self._node.replica(group)
            await replica.barrier(timeout=CALL_TIMEOUT_S)
            if isinstance(replica.machine, TopicsMachine):
                state = _messages_state(replica.machine, gid + branch.id.removeprefix(TOPICS), commit=order.commit)
            else:
                assert isinstance(replica.machine, KeyValueMachine), replica.machine
                store, id = replica.machine.store, str(BranchId(self._machine.id, gid, branch.id))
                state = None if id in store.locks.branches else STATES[outcome(store, id, began_ms(gid), commit=order.commit).outcome]
            if state is None:
                return  # The group's leader has not finished the branch yet, so the driver will retry.
            command = packb(Finish([Report(gid, branch.id, state, "")]).row)
            await self._log.propose(stamped(self._node.unix_ms(), command), timeout=CALL_TIMEOUT_S)
        except QuorateError as error:
            self._driver.on_failed(gid, branch.id, f"{type(error).__name__}: {error}")
