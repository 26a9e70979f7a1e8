"""Branches in the cluster's own groups that their callers have left: the nodes finish them, without any process of an application.

A branch is never decided here. The leader of its group asks the coordinator's log, of which each node has a replica, and carries out what
that says. The coordinator's leader sees in its own replica of the group what has become of the branch, and notes it. Where the log does not
know the transaction, it writes there first that it is rolled back: its caller may still be about to commit it.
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
from quorate.transactions.coordinator.driver import Driver, Order, Worker
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.encoding import Forgotten, stamped
from quorate.transactions.records import AS_DECIDED, BranchState, State, began_ms
from quorate.transactions.resources import TOPICS, BranchId, name_of_group
from quorate.transactions.topics.broker.machine import TopicsMachine
from quorate.transactions.topics.records import gid_of

if TYPE_CHECKING:
    from quorate.cluster.replica.replica import Replica

LOOK_S = 0.2
"""How often a group's leader looks at its prepared branches, while there are any."""
LEFT_MS = 500
"""What is prepared for so long was probably left: as a rule its caller finishes it within milliseconds. Asked again as often."""
ASKED_MAX = 100
"""Branches whose outcome is asked for at once."""
UNKNOWN_S = 2.0
"""A prepared branch whose transaction the log does not know for so long was left: its caller asks for the decision at once, and again after
a change of leader."""
CALL_S = 5.0

STATES = {
    BranchOutcome.COMMITTED: BranchState.COMMITTED,
    BranchOutcome.ROLLED_BACK: BranchState.ROLLED_BACK,
    BranchOutcome.UNKNOWN: BranchState.HEURISTIC,
}


async def finish_prepared(node: HostingNode, replica: "Replica", machine: KeyValueMachine, coordinator: str) -> None:
    """For as long as this node leads the group. `coordinator` is the group with the decisions."""
    prepared = asyncio.Event()
    machine.on_prepared = prepared.set
    since: dict[str, int] = {}
    try:
        while True:
            if not machine.store.locks.branches:
                prepared.clear()
                await prepared.wait()
            await asyncio.sleep(LOOK_S)
            now_ms = node.clock.now_ms()
            since = {id: since.get(id, now_ms) for id in machine.store.locks.branches}
            left = [id for id, since_ms in since.items() if now_ms - since_ms >= LEFT_MS][:ASKED_MAX]
            since.update(dict.fromkeys(left, now_ms))
            branches = [branch for id in left if (branch := BranchId.parse(id)) is not None]
            with suppress(BadRequest):  # an engine that loses decisions does not host the coordinator
                log = node.replica(coordinator)
                await asyncio.gather(*(_finish_as_decided(log, replica, branch) for branch in branches))
    finally:
        machine.on_prepared = None


async def _finish_as_decided(log: "Replica", replica: "Replica", branch: BranchId) -> None:
    """Nothing, as long as nobody has decided, or if another coordinator does."""
    with suppress(QuorateError):  # it is asked again
        query = GetOutcome(branch.gid)
        result = query.result(unpackb(await log.query(packb(query.row), timeout=CALL_S)))
        assert isinstance(log.machine, CoordinatorMachine), log.machine
        if log.machine.id != branch.coordinator:
            return
        if isinstance(result, Forgotten):
            logs.logger().warning("a prepared branch whose outcome is no longer known", group=replica.group, branch=str(branch))
        elif isinstance(result, Decision) and result.state != State.ACTIVE:
            finish = commands.finish(str(branch), began_ms(branch.gid), commit=result.state == State.COMMITTED)
            await replica.propose(commands.encode(finish), timeout=CALL_S)


async def roll_back_unknown(node: HostingNode, log: "Replica", machine: CoordinatorMachine) -> None:
    """For as long as this node leads the coordinator."""
    seen: set[str] = set()
    while True:
        await asyncio.sleep(UNKNOWN_S)
        stores = [replica.machine.store for replica in node.replicas if isinstance(replica.machine, KeyValueMachine)]
        prepared = [branch for store in stores for id in store.locks.branches if (branch := BranchId.parse(id)) is not None]
        waiting = {branch.gid for branch in prepared if branch.coordinator == machine.id}
        for replica in node.replicas:
            if isinstance(replica.machine, TopicsMachine):
                waiting |= {gid_of(held.id) for held in replica.machine.held.values() if not held.decider}
        unknown = {gid for gid in waiting if not machine.knows(gid)}
        rows = [Expiry(gid) for gid in sorted(unknown & seen)[:ASKED_MAX]]
        seen = unknown
        await expire(node, log, rows)


async def expire(node: HostingNode, log: "Replica", expired: list[Expiry]) -> None:
    if expired:
        with suppress(QuorateError):  # They are due again at the next look, here or at the next leader.
            await log.propose(stamped(node.unix_ms(), packb(Expire(expired).row)), timeout=CALL_S)


def _published(machine: TopicsMachine, id: str, *, commit: bool) -> BranchState | None:
    """What became of the messages of a transaction; None if they still wait."""
    if id in machine.held:
        return None
    state = machine.outcomes.get(id)
    if state is None:
        return BranchState.HEURISTIC if commit else BranchState.ROLLED_BACK
    return AS_DECIDED[state]


class GroupWorker:
    """The coordinator's leader as the worker for branches in groups that it hosts too."""

    def __init__(self, node: HostingNode, log: "Replica", machine: CoordinatorMachine, driver: Driver) -> None:
        self._node = node
        self._log = log
        self._machine = machine
        self._driver = driver
        groups = [replica.group for replica in node.replicas if isinstance(replica.machine, KeyValueMachine)]
        capabilities = frozenset((f"database:{TOPICS}", *(f"database:{name_of_group(group)}" for group in groups)))

        def send(order: Order) -> None:
            node.start(self._note(order))

        self._worker = Worker(f"node {node.name}", capabilities, send, node.clock.now_ms())

    def offer(self) -> None:
        """It is here for as long as it leads."""
        self._worker.heard_ms = self._node.clock.now_ms()
        self._driver.workers[self._worker.id] = self._worker

    async def _note(self, order: Order) -> None:
        """Tell the log what has become of a branch, once its group has finished it."""
        gid, branch = order.transaction.gid, order.branch
        try:
            group = TOPICS if branch.resource == TOPICS else str(unpackb(branch.details)["group"])
            replica = self._node.replica(group)
            await replica.barrier(timeout=CALL_S)
            if isinstance(replica.machine, TopicsMachine):
                state = _published(replica.machine, gid + branch.id.removeprefix(TOPICS), commit=order.commit)
            else:
                assert isinstance(replica.machine, KeyValueMachine), replica.machine
                store, id = replica.machine.store, str(BranchId(self._machine.id, gid, branch.id))
                state = None if id in store.locks.branches else STATES[outcome(store, id, began_ms(gid), commit=order.commit).outcome]
            if state is None:
                return  # the group's leader is at it; the driver asks again
            command = packb(Finish([Report(gid, branch.id, state, "")]).row)
            await self._log.propose(stamped(self._node.unix_ms(), command), timeout=CALL_S)
        except QuorateError as error:
            self._driver.on_failed(gid, branch.id, f"{type(error).__name__}: {error}")
