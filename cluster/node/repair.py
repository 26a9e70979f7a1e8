"""Rebuilds a node that has lost writes, without an operator.

Such a node may also have forgotten votes and promises, so it is not enough to send it the missing entries. The node instead gives up its
storage id and starts empty with a successor id (storage/storage_ids.py). Its messages count for nothing until a majority of the other
members has made two membership changes, which work alike on every engine:

1. The old storage id is retired, which takes away the member's vote.
2. The member gets the new id as a learner, and is promoted once it has caught up.

The member stays in the configuration throughout. Any later leader can therefore finish the repair, and a member that an operator has
removed cannot return in this way. The default group decides which successor is accepted, and the other groups follow it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.node.addresses import CHANGE_TIMEOUT_S, SCAN_DELAY_S
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.hello import Hello
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.peers.witness import NOTICED_LATE
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import REPLACE_ADVICE, ClonedDirectory, DamagedLog, DamagedSnapshot, OutdatedDirectory
from quorate.cluster.storage.storage_ids import descent_of, supersedes
from quorate.errors import QuorateError
from quorate.logs import logger
from quorate.protocols.core import AddLearner, Configuration, MembershipChange, NodeId
from quorate.protocols.core.values import RetireStorage

READY_POLL_S = 0.5


class MemberRepair:
    """Replaces members with their successors in the groups that this node leads."""

    def __init__(self, node: HostingNode, network: PeerNetwork) -> None:
        self._node = node
        self._network = network
        self._offers: dict[NodeId, str] = {}
        """The storage ids with which members were refused since the last scan. A refused node tries again, so each is used only once."""
        self._wanted = asyncio.Event()
        network.on_other_storage = self._on_offer

    def _on_offer(self, hello: Hello) -> None:
        self._offers[hello.source] = hello.storage
        self._wanted.set()

    def watch(self, replica: Replica) -> None:
        replica.on_configuration.append(self._wanted.set)
        replica.on_leadership.append(self._wanted.set)
        if replica.group == DEFAULT_GROUP:
            self._node.start(self._keep_repairing(replica))

    async def _keep_repairing(self, default: Replica) -> None:
        while True:
            await self._wanted.wait()
            await asyncio.sleep(SCAN_DELAY_S)
            self._wanted.clear()
            connected = self._network.hellos()
            offers, self._offers = {name: storage for name, storage in self._offers.items() if name not in connected}, {}
            decided = _storage_ids(default.applier.configuration)
            if decided != _storage_ids(default.core.configuration):
                self._wanted.set()  # No callback reports that a configuration has been committed.
            changes = {
                replica: next_repair(replica.core.configuration, offers if replica is default else decided)
                for replica in self._node.replicas
                if replica.is_leader
            }
            await asyncio.gather(*(self._make(replica, change) for replica, change in changes.items() if change is not None))

    async def _make(self, replica: Replica, change: MembershipChange) -> None:
        self._wanted.set()  # The next scan checks the outcome.
        with suppress(QuorateError):
            await replica.reconfigure(change, timeout=CHANGE_TIMEOUT_S)
            logger().info("replacing a member that has lost writes", group=replica.group, change=repr(change))


def _storage_ids(members: Configuration) -> dict[NodeId, str]:
    return {member.name: member.storage for member in members.members}


def next_repair(members: Configuration, successors: dict[NodeId, str]) -> MembershipChange | None:
    """Returns the next change that gives a member its later storage id in `successors`, or None if there is nothing to do."""
    for member in members.members:
        storage = successors.get(member.name, member.storage)
        if storage == member.storage or not supersedes(storage, member.storage):
            continue
        if not descent_of(member.storage).is_retired:
            return RetireStorage(member.name)
        if not descent_of(storage).is_retired and (number := members.free_number) is not None:
            return AddLearner(replace(member, storage=storage, number=number))
    return None


def quarantine(directory: DataDirectory, error: Exception) -> bool:
    """Takes the directory out of use if the error that stopped its node calls for it. Returns True if the node should start again."""
    if (
        isinstance(error, DamagedLog | DamagedSnapshot | OutdatedDirectory)
        and directory.high_water.is_replaceable
        and directory.is_upgraded
    ):
        directory.quarantine(error.message.removesuffix(f". {REPLACE_ADVICE}"), starts_again=True)
        return True
    if isinstance(error, OutdatedDirectory | ClonedDirectory):
        # Only a peer has the evidence, and that peer might be down at the next start.
        directory.quarantine(error.message, starts_again=False)
    return False


def is_replaceable(node: NodeId, members: Configuration) -> bool:
    """Returns True if the voters other than the node are a majority."""
    return 2 * len(members.voters - {node}) > len(members.voters)


async def await_repair(directory: DataDirectory, alarms: Alarms, is_ready: Callable[[], bool]) -> None:
    """Keeps the alarm of a node that has lost writes raised until the node is ready, and then deletes its old files."""
    alarms.set(
        AlarmKind.LOG_INCOMPLETE,
        f"This node has lost writes, and does not vote until a majority of the other nodes has rebuilt it. Its old files are in "
        f"{directory.damaged_path} until then. Cause: {directory.repair_reason}.",
    )
    while not is_ready():  # noqa: ASYNC110  # Readiness depends on time, so there is no event to wait for.
        await asyncio.sleep(READY_POLL_S)
    if NOTICED_LATE in directory.repair_reason:
        remedy = f"To clear this alarm, delete {directory.damaged_path} and restart the node."
        alarms.set(AlarmKind.LOG_INCOMPLETE, f"This node has been rebuilt. Cause: {directory.repair_reason}. {remedy}")
    else:
        await asyncio.to_thread(directory.remove_damaged)
        alarms.clear(AlarmKind.LOG_INCOMPLETE)
