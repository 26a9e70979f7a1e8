"""Rolling upgrades. This release and the three before it can run in the same cluster until an operator finishes the upgrade.

Until the upgrade is finished, nodes send, log and store only data that the older release can read, so any node can be downgraded. Finishing
the upgrade appends a version marker to the default group's log. The marker is an entry that contains this release's command version.

When a node applies the marker, it raises the format version of its data directory and stops accepting older protocols. The node also
appends a marker to the log of every group that it leads. Commands and groups that do not exist in the older release are used only after
the marker has been applied (group_machine.py). A cluster whose initial members all run this release starts out fully upgraded.

The format of the data directory records the command version that the cluster has reached, and only a marker raises it. A cluster that has
not finished an earlier upgrade therefore keeps its earlier version, and a single marker finishes all of them.
"""

import asyncio
from collections.abc import Iterator

from quorate.cluster.node.services import HostingNode, StatusLine
from quorate.cluster.peers.bootstrap import commands_version_of
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import COMMANDS_VERSION, DEFAULT_GROUP
from quorate.cluster.storage.directory import DataDirectory, cluster_id_of
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import audited
from quorate.errors import ChangeRefused, Uncertain
from quorate.logs import logger

FINISH_TIMEOUT_S = 10.0
"""The timeout for committing and applying the version marker."""


class Upgrade:
    """Implements `finish_upgrade` on the leader of the default group, and completes the upgrade on each node."""

    def __init__(self, node: HostingNode, directory: DataDirectory, network: PeerNetwork) -> None:
        self._node = node
        self._directory = directory
        self._network = network
        self._log = logger()

    def methods(self) -> dict[str, Method]:
        needs = audited("finish the upgrade")
        return {"finish_upgrade": Method(lambda connection, id: self._node.answer(connection, id, self._finish()), (), needs)}

    def facts(self) -> Iterator[StatusLine]:
        if self._network.identity.member and not self._directory.is_upgraded:
            yield StatusLine("upgrade", "not finished: see `quorate upgrade status`")

    def on_version(self, version: int) -> None:
        """Records in the data directory that a log has reached this command version.

        Raises `OSError` if the data directory cannot be written.
        """
        if version > self._directory.commands_version:
            self._directory.record_commands_version(version)
            self._network.identity.commands_version = version
            self._network.configuration_changed()
            if self._directory.is_upgraded:
                self._log.info("upgrade finished")

    def watch(self, default: Replica) -> None:
        default.on_leadership.append(lambda: self._learn_version(default))

    def _learn_version(self, default: Replica) -> None:
        """Takes the version of a log that has no marker yet from the other members.

        A node that joined a new cluster has not seen the bootstrap, and as the leader it would mark the log with the oldest version.
        """
        if default.is_leader and self._directory.bootstrap is None and not _machine_of(default).version:
            members = [hello for name, hello in self._network.hellos().items() if default.core.configuration.get(name)]
            self.on_version(commands_version_of(max((hello.oldest_protocol for hello in members), default=0)))

    async def _finish(self) -> None:
        replica = self._node.replica(DEFAULT_GROUP)
        await replica.barrier(timeout=FINISH_TIMEOUT_S)
        if self._directory.is_upgraded:
            return
        if not replica.is_leader:
            raise replica.not_leader()
        self._check_members(replica)
        if not self._directory.cluster_id:
            # No member knows the cluster id, because all initial members were replaced while running a release that had no cluster ids.
            self._network.identity.adopt_cluster_id(cluster_id_of(replica.core.configuration))
            self._network.repeat_handshakes()
        replica.propose_own(_machine_of(replica).mark(COMMANDS_VERSION))
        await wait_for_marker(replica)

    def _check_members(self, replica: Replica) -> None:
        """Checks that all members run this release. Learners are included, because every recipient of the log must be able to read it."""
        # The inbound connection from a member that lost power stays open for a few seconds, so also require the outbound link to be up.
        hellos = {name: hello for name, hello in self._network.hellos().items() if self._network.is_up(name)}
        obstacles = [
            f"{name} runs the older release" if name in hellos else f"{name} is not connected to the leader"
            for name in replica.core.configuration.names
            if name != self._node.name and (name not in hellos or hellos[name].protocol < PROTOCOL_VERSION)
        ]
        if obstacles:
            raise ChangeRefused(
                f"cannot finish the upgrade: {', '.join(obstacles)}; start each listed member with this release, or remove the "
                "member with `quorate member remove`"
            )


async def wait_for_marker(replica: Replica) -> None:
    """Waits until the replica has applied the version marker of this release. Raises `Uncertain` after `FINISH_TIMEOUT_S`."""
    try:
        async with asyncio.timeout(FINISH_TIMEOUT_S):
            async for _ in replica.changes():
                if _machine_of(replica).version == COMMANDS_VERSION:
                    return
    except TimeoutError:
        raise Uncertain(
            f"timed out after {FINISH_TIMEOUT_S:g} s waiting for the upgrade to finish, but it may still finish; see "
            "`quorate upgrade status`"
        ) from None


def _machine_of(replica: Replica) -> GroupMachine:
    machine = replica.applier.machine
    assert isinstance(machine, GroupMachine), machine
    return machine
