"""Records where the members are, in the groups that this node leads.

The rule: the default group takes a member's addresses from its hello, and the other groups take them from the default group. A leader
takes each hello once, so `quorate member move` may come before the node is restarted at its new place. No link waits for any of this
(peers.py): the record is for clients, and for nodes that have not heard from the member.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

from quorate.cluster.config.settings import NodeConfig, checked_dialable
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.directory import DataDirectory
from quorate.errors import QuorateError
from quorate.logs import logger
from quorate.protocols.core import MoveMember, NodeId

PAUSE_S = 0.2
"""Before each look at all groups: the elections of a thousand cost one, and a change that was refused is not asked again at once."""
CHANGE_S = 5.0


class AddressRecorder:
    """Looks after each hello, election and change of the members, and again until nothing differs."""

    def __init__(self, node: HostingNode, network: PeerNetwork) -> None:
        self._node = node
        self._network = network
        self._taken: dict[NodeId, tuple[str, int]] = {}
        """The disk and incarnation of each member whose addresses this leader has seen recorded."""
        self._wanted = asyncio.Event()
        network.on_heard = self._wanted.set

    def watch(self, replica: Replica) -> None:
        replica.on_configuration.append(self._wanted.set)
        replica.on_leadership.append(self._wanted.set)
        self._wanted.set()
        if replica.group == DEFAULT_GROUP:
            replica.on_leadership.append(self._taken.clear)
            self._node.start(self._keep_recording(replica))

    async def _keep_recording(self, default: Replica) -> None:
        while True:
            await self._wanted.wait()
            await asyncio.sleep(PAUSE_S)
            self._wanted.clear()
            led = [replica for replica in self._node.replicas if replica.is_leader]
            moves = {replica: [*(self._announced(default) if replica is default else _differences(replica, default))] for replica in led}
            await asyncio.gather(*(self._record(replica, its) for replica, its in moves.items() if its))

    async def _record(self, replica: Replica, moves: list[MoveMember]) -> None:
        self._wanted.set()  # the next look shows what came of it
        with suppress(QuorateError):
            for move in moves:
                await replica.reconfigure(move, timeout=CHANGE_S)
                logger().info("member moved", group=replica.group, member=move.name, peer=move.peer_address, client=move.client_address)

    def _announced(self, default: Replica) -> Iterator[MoveMember]:
        hellos = self._network.hellos() | {self._node.name: self._network.identity.hello_to(self._node.name)}
        for member in default.core.configuration.members:
            hello = hellos.get(member.name)
            if hello is None or hello.storage != member.storage or self._taken.get(member.name) == (hello.storage, hello.incarnation):
                continue
            if (hello.address, hello.client_address) != member.addresses:
                with suppress(ValueError):  # none is announced, or one of "any free port"
                    yield MoveMember(member.name, checked_dialable(hello.address), checked_dialable(hello.client_address))
            elif default.serving:  # before that it may not know the newest configuration
                self._taken[member.name] = hello.storage, hello.incarnation


def announces_addresses(config: NodeConfig, directory: DataDirectory) -> bool:
    """Whether the addresses that this node advertises take the place of the recorded ones. Not where they have always differed from its
    entry under `members`: that is a node behind a proxy or an address translation, not one that moved."""
    advertised = config.peer_address, config.client_address
    has_moved = directory.record_addresses(" ".join(advertised))
    listed = config.members.get(config.node)
    return has_moved or listed is None or (listed.peer, listed.client) == advertised


def _differences(replica: Replica, default: Replica) -> Iterator[MoveMember]:
    for member in replica.core.configuration.members:
        wanted = default.core.configuration.get(member.name)
        if wanted is not None and any(new not in ("", old) for new, old in zip(wanted.addresses, member.addresses)):
            yield MoveMember(member.name, *wanted.addresses)
