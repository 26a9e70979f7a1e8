"""Rebuilds a node that has lost writes, without an operator.

Such a node may also have forgotten votes and promises, so it is not enough to send it the missing entries. The node suspends itself
(suspension.py) until the leader confirms that it can be rebuilt. It then gives up its storage id and starts empty with a successor id
(storage/storage_ids.py). Its messages count for nothing until a majority of the other members has made two membership changes, which work
alike on every engine:

1. The old storage id is retired, which takes away the member's vote.
2. The member gets the new id as a learner, and is promoted once it has caught up.

The member stays in the configuration throughout. Any later leader can therefore finish the repair, and a member that an operator has
removed cannot return in this way. The default group decides which successor is accepted, and the other groups follow it.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from quorate.cluster.node.addresses import CHANGE_TIMEOUT_S, SCAN_DELAY_S
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.clone_detection import CloneDetector
from quorate.cluster.peers.dialing import say_hello
from quorate.cluster.peers.hello import ANY_NODE, Hello
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP, REBUILD_COMMANDS_VERSION
from quorate.cluster.storage.storage_ids import descent_of, supersedes
from quorate.errors import BadRequest, QuorateError
from quorate.logs import logger
from quorate.protocols.core import AddLearner, Configuration, Member, MembershipChange, NodeId
from quorate.protocols.core.values import RetireStorage

CONFIRM_TIMEOUT_S = 10.0
"""How long the leader may take to reach a suspended node at its recorded address, and then a majority."""


class MemberRepair:
    """Replaces members with their successors in the groups that this node leads."""

    def __init__(self, node: HostingNode, network: PeerNetwork, clone_detector: CloneDetector) -> None:
        self._clone_detector = clone_detector
        self._node = node
        self._network = network
        self._offers: dict[NodeId, str] = {}
        """The storage ids with which members were refused since the last scan. A refused node tries again, so each is used only once."""
        self._wanted = asyncio.Event()
        network.on_other_storage = self._on_offer
        network.confirm_rebuild = self._confirm

    async def _confirm(self, hello: Hello) -> str:
        """Returns the storage id that a suspended node may replace, or an empty string if this node is not a live leader.

        Raises `BadRequest` with the remedy if the node cannot be rebuilt.
        """
        name, default = hello.source, next((replica for replica in self._node.replicas if replica.group == DEFAULT_GROUP), None)
        if default is None:
            return ""
        member = default.core.configuration.get(name)
        is_replaced = member is not None and member.storage == hello.storage  # An operator has added this very process.
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                # Followers check the address too, because a clone of the leader does not dial the leader.
                is_in_place = member is not None and (is_replaced or await self._is_at_recorded_address(member, hello))
                if not default.is_leader:
                    return ""
                client = f"--client {hello.client_address or 'HOST:PORT'}"
                if member is None:
                    command = self._command(f"member add {name} {client}")
                    raise BadRequest(f"{name} is not a member. To discard its data and add it, run {command}")
                if not is_in_place:
                    raise BadRequest(
                        f"The leader does not reach this process at {member.peer_address}, the recorded address of {name}. If {name} has "
                        f"moved, run {self._command(f'member move {name} --peer {hello.address} {client}')}. Otherwise, repair the "
                        "network path from the leader to that address, or stop this process if it is a copy"
                    )
                if not is_replaced:
                    self._check_groups(name)
                await default.barrier(timeout=CONFIRM_TIMEOUT_S)
        except BadRequest:
            raise
        except QuorateError, TimeoutError:
            return ""
        return member.storage

    def _command(self, words: str) -> str:
        """Formats a command for the alarm of a suspended node, whose own endpoint knows no leader."""
        own = self._network.identity.configuration().get(self._node.name)
        return f"`quorate {words}{f' --endpoints {own.client_address}' if own else ''}`"

    async def _is_at_recorded_address(self, member: Member, hello: Hello) -> bool:
        """Dials the address, because a clone can advertise one that it does not have. Raises `BadRequest` if the member itself responds."""
        network, address = self._network, self._network.route_to(member.name, member.peer_address)
        try:
            stream, found = await say_hello(network.identity, ANY_NODE, address, resolve=network.resolve)
        except OSError, ValueError, QuorateError:
            return False
        stream.close("query complete")
        if found.storage == member.storage:
            raise self._clone_detector.refuse_clone(member.name, member.peer_address, hello.address)
        return found.storage == hello.storage

    def _check_groups(self, name: NodeId) -> None:
        if self._network.identity.commands_version < REBUILD_COMMANDS_VERSION:
            raise BadRequest(
                f"The cluster's upgrade is not finished, so nothing is rebuilt automatically. Run {self._command(f'member replace {name}')}"
            )
        for replica in self._node.replicas:
            members = replica.core.configuration
            is_possible = is_replaceable(name, members) and replica.core.leader not in (None, name) and members.free_number is not None
            if members.get(name) is not None and replica.core.status.last and not is_possible:
                raise BadRequest(
                    f"Group {replica.group} needs a leader, a majority without {name} and a free member number. Start its other members, "
                    "or stop all nodes and run `quorate recover DIR...` on their data directories"
                )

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


def is_replaceable(node: NodeId, members: Configuration) -> bool:
    """Returns True if the voters other than the node are a majority."""
    return 2 * len(members.voters - {node}) > len(members.voters)
