"""Keeps the members' recorded addresses up to date in the groups that this node leads.

The default group takes a member's addresses from the `Hello` message that the member sends when it connects. All other groups copy the
addresses from the default group. A leader uses each `Hello` only once. An operator can therefore run `quorate member move` before
restarting the node at its new address, and the old `Hello` does not undo the move.

Peers connect to a new address without waiting for it to be recorded (peers.py). The recorded addresses are used by clients, and by nodes
that have not yet heard from the member.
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

SCAN_DELAY_S = 0.2
"""The delay before each scan of all groups for outdated addresses.

The delay lets a single scan handle a burst of a thousand elections. It also spaces out the retries of a refused change.
"""
CHANGE_TIMEOUT_S = 5.0


class AddressRecorder:
    """Updates the members' recorded addresses after each peer handshake, election and membership change.

    It retries until all addresses are current.
    """

    def __init__(self, node: HostingNode, network: PeerNetwork) -> None:
        self._node = node
        self._network = network
        self._taken: dict[NodeId, tuple[str, int]] = {}
        """The members whose addresses are known to be recorded, with the storage id and incarnation that each member had at the time."""
        self._wanted = asyncio.Event()
        network.on_peer_hello = self._wanted.set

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
            await asyncio.sleep(SCAN_DELAY_S)
            self._wanted.clear()
            led = [replica for replica in self._node.replicas if replica.is_leader]
            moves = {replica: [*(self._announced(default) if replica is default else _differences(replica, default))] for replica in led}
            await asyncio.gather(*(self._record(replica, its) for replica, its in moves.items() if its))

    async def _record(self, replica: Replica, moves: list[MoveMember]) -> None:
        self._wanted.set()  # The next scan checks the outcome.
        with suppress(QuorateError):
            for move in moves:
                await replica.reconfigure(move, timeout=CHANGE_TIMEOUT_S)
                logger().info("member moved", group=replica.group, member=move.name, peer=move.peer_address, client=move.client_address)

    def _announced(self, default: Replica) -> Iterator[MoveMember]:
        hellos = self._network.hellos() | {self._node.name: self._network.identity.hello_to(self._node.name)}
        for member in default.core.configuration.members:
            hello = hellos.get(member.name)
            if hello is None or hello.storage != member.storage or self._taken.get(member.name) == (hello.storage, hello.incarnation):
                continue
            if (hello.address, hello.client_address) != member.addresses:
                with suppress(ValueError):  # No address was announced, or its port is 0.
                    yield MoveMember(member.name, checked_dialable(hello.address), checked_dialable(hello.client_address))
            elif default.serving:  # A leader that is not serving yet might not know the latest configuration.
                self._taken[member.name] = hello.storage, hello.incarnation


def announces_addresses(config: NodeConfig, directory: DataDirectory) -> bool:
    """Returns True if this node's advertised addresses should replace the addresses recorded in the membership.

    The result is False if the advertised addresses have always differed from the node's entry under `members`. In that case the difference
    means that the node is behind a proxy or NAT, not that the node has moved.
    """
    advertised = config.peer_address, config.client_address
    has_moved = directory.record_addresses(" ".join(advertised))
    listed = config.members.get(config.node)
    return has_moved or listed is None or (listed.peer, listed.client) == advertised


def _differences(replica: Replica, default: Replica) -> Iterator[MoveMember]:
    for member in replica.core.configuration.members:
        wanted = default.core.configuration.get(member.name)
        if wanted is not None and any(new not in ("", old) for new, old in zip(wanted.addresses, member.addresses)):
            yield MoveMember(member.name, *wanted.addresses)
