"""Hosts the groups of a node. The groups share one log, one scheduler and one connection to each peer.

A group starts with the cluster's bootstrap members, or with the members that were specified when the group was created (service_groups.py).
From then on, each group has its own members, terms and state machine. The default group determines which nodes belong to the cluster, and
therefore which nodes are allowed to connect (handshake.py). Every group rejects messages from a peer whose storage id it does not
recognize.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

from quorate.clock import Clock
from quorate.cluster.config.settings import GROUPS_MAX, TICK_MS, UNSAFE, NodeConfig
from quorate.cluster.node.divergence.calls import CALL_TAGS
from quorate.cluster.node.divergence.quarantine import Quarantine, QuarantineStage
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.service_groups import ServiceGroups
from quorate.cluster.node.services import make_machine
from quorate.cluster.peers.peers import GroupTransport, PeerNetwork
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshotting import ReplicaSnapshots, SnapshotResources
from quorate.cluster.replica.turns import TurnScheduler
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import LogFailed
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.errors import ProtocolError
from quorate.logs import logger
from quorate.protocols.core import COUNTER_MAX, Configuration, InvalidMessage, Message, NodeId, Recovered
from quorate.protocols.shared.leader_based import LeaderBasedCore, NodeCore
from quorate.protocols.shared.sleeping import SleepReport, SleepReports

TRANSFERS_MAX = 64
"""The number of leaderships that a stopping node transfers at a time. A thousand at once would make the nodes unresponsive to clients."""


class GroupHost:
    """Creates the replicas of all groups, starts them together, and routes messages to them."""

    def __init__(
        self,
        config: NodeConfig,
        environment: Environment,
        directory: DataDirectory,
        journal: WriteAheadLog,
        clock: Clock,
        scheduler: TurnScheduler,
        start: Callable[[Coroutine[object, object, None]], object],
        groups: dict[str, Replica],
        on_hosted: Callable[[Replica], None],
        on_members: Callable[[Configuration], None],
    ) -> None:
        """Creates the host.

        `start` starts a task whose failure stops the node. `on_hosted` is called with each replica once it is running, and
        `on_members` with each new configuration of the default group.
        """
        self._config = config
        self._environment = environment
        self._directory = directory
        self._journal = journal
        self._held_back: dict[str, int] = {}
        """Maps each group that pins old log segments to the number of bytes that the group pinned when its last snapshot was triggered.

        A group stays in this mapping for as long as the number of bytes that it pins keeps growing.
        """
        journal.on_held_back = self._on_held_back
        self._snapshot_resources = SnapshotResources(environment.in_background, environment.work_s, 1 + len(config.groups))
        self._clock = clock
        self._scheduler = scheduler
        self._start = start
        self._groups = groups
        self._on_members = on_members
        self._service_groups = ServiceGroups(config, directory, start, self._make_recovered, self._begin)
        self._on_hosted = on_hosted
        self.quarantines: dict[str, Quarantine] = {}
        self._log = logger()
        self.unknown: dict[str, None] = {}
        """The names of groups that appear in peers' messages but are not hosted on this node."""
        journal.on_failed = self._on_log_failed

    def connect(self, network: PeerNetwork, on_call: Callable[[str, NodeId, Message], None], on_version: Callable[[int], None]) -> None:
        """Supplies the components that depend on this host, and therefore cannot be arguments of its constructor.

        `on_call` receives the messages that compare and rebuild replicas. `on_version` is called with a group's command version whenever
        the group has applied a version marker or a snapshot.
        """
        self._network, self._on_call, self._on_version = network, on_call, on_version
        network.on_reachable = self._on_reachable
        election_ticks = self._config.timing.election_timeout_ms // TICK_MS
        self._sleep_reports = SleepReports(election_ticks, self._scheduler.read_running_ticks, partial(network.send, DEFAULT_GROUP))
        if self._config.engine not in UNSAFE:
            self._scheduler.call_every(self._sleep_reports.interval_ticks, self._report_sleep)

    def _report_sleep(self) -> None:
        reports, links = self._sleep_reports, self._network.links
        if self._config.timing.idle_groups_sleep:
            reports.examine()
        reports.report([peer for peer, link in links.items() if link.is_up])

    async def host(self, initial: Configuration, recovered: Recovered) -> None:
        """Starts all groups. The default group starts from the given configuration and recovered state, and every other group from its own
        stored state.
        """
        made = [await self._make(DEFAULT_GROUP, initial, recovered)]
        for group in self._config.groups:
            if group not in self._service_groups.names:
                made.append(await self._make_recovered(group, self._directory.bootstrap or Configuration()))
                await asyncio.sleep(0)
        made += await self._service_groups.recorded()
        if left := [name for name in self._journal.names if name != DEFAULT_GROUP and name not in self._config.groups]:
            self._log.warning(
                "the log contains groups that are not in the configuration; their data is kept, but they are not hosted", groups=left
            )
        self._begin(made)
        self._service_groups.serve()

    async def _make_recovered(self, group: str, initial: Configuration) -> Replica:
        return await self._make(group, initial, self._journal.group(group).load())

    async def _make(self, group: str, initial: Configuration, recovered: Recovered) -> Replica:
        config, environment, directory = self._config.for_group(group), self._environment, self._directory
        log = self._journal.group(group)
        snapshots = SnapshotStore(
            directory.snapshots_path(group),
            files=directory.files,
            marked=lambda: log.marked,
            in_background=environment.in_background,
            rng=environment.rng,
        )
        transport = GroupTransport(self._network, group)
        core = environment.make_core(
            config, initial, Random(environment.rng.getrandbits(64)), directory.incarnation, replace(recovered, storage=directory.storage)
        )
        is_in_transit = partial(self._network.is_in_transit, group)
        if isinstance(core, NodeCore):
            core.state.is_in_transit = is_in_transit
        if isinstance(core, LeaderBasedCore):
            core.reads.is_lease_respected = self._network.is_lease_respected
        inner = make_machine(config.machine)
        machine = self._service_groups.default_machine(inner, self._committed_members) if group == DEFAULT_GROUP else GroupMachine(inner)
        machine.allowed_version, machine.on_version = lambda: directory.commands_version, self._on_version
        work = ReplicaSnapshots(snapshots, transport, self._start, config.log.snapshot_mib << 20, self._snapshot_resources)
        replica = Replica(
            group,
            config.node,
            directory,
            initial,
            core,
            log,
            transport,
            self._clock,
            machine,
            work,
            self._scheduler,
            environment.work_s,
            # The counter starts at random, not at 1. If this directory was rolled back to an older copy, an earlier run had the same
            # incarnation.
            environment.rng.randint(1, COUNTER_MAX // 2),
        )
        replica.is_in_transit = is_in_transit
        entries = recovered.entries
        await work.attach(replica, recovered.snapshot, sum(len(entry.data) for entry in entries), entries[-1].index if entries else 0)
        replica.on_configuration.append(lambda: self._on_configuration(replica))
        replica.on_failed.append(self._on_failed)
        self.quarantines[group] = Quarantine(replica, transport, snapshots, lambda: log.marked)
        return replica

    def _on_held_back(self, sizes: dict[str, int]) -> None:
        """Triggers snapshots of groups that pin old log segments.

        All groups share the log, so a group that rarely writes prevents the deletion of segments filled by other groups. Such groups take
        snapshots once the pinned segments use more space than those snapshots would. If a group's engine does not compact the log after the
        snapshot, the group takes another snapshot when the size of the pinned segments has doubled.
        """
        replicas = [self._groups[group] for group in sizes if group in self._groups]
        least = max(self._config.log.snapshot_mib << 20, sum(replica.snapshots.size for replica in replicas))
        self._held_back = {group: size for group, size in self._held_back.items() if sizes.get(group, 0) > size}
        for replica in replicas:
            if sizes[replica.group] >= max(least, 2 * self._held_back.get(replica.group, 0)):
                self._held_back[replica.group] = sizes[replica.group]
                replica.snapshots.take_soon()

    def _begin(self, made: list[Replica]) -> None:
        """Starts the given replicas together, so that a single `Hello` message to each peer can cover all of their groups."""
        self._groups.update((replica.group, replica) for replica in made)
        if len(made) > 1:
            self._network.on_groups_loaded()
        self._on_configuration(made[0])
        for replica in made:
            replica.start()
            replica.driver.allow_sleep(replica.group, self._sleep_reports)
            if self._journal.failed is not None:
                # The log failed before this replica could be notified.
                replica.fail(self._journal.failed)
            self._on_hosted(replica)

    @property
    def absent(self) -> list[str]:
        """The service groups that this node will host but does not host yet."""
        return [group for group in self._service_groups.expected if group not in self._groups]

    def _committed_members(self) -> Configuration:
        """Returns the committed members of the default group."""
        return self._groups[DEFAULT_GROUP].applier.configuration

    def configuration(self) -> Configuration:
        """Returns the configuration of the default group, which is empty until the group is hosted."""
        replica = self._groups.get(DEFAULT_GROUP)
        return replica.core.configuration if replica is not None else Configuration()

    def additional_configurations(self) -> Mapping[str, Configuration]:
        return {name: replica.core.configuration for name, replica in self._groups.items() if name != DEFAULT_GROUP}

    def _on_configuration(self, replica: Replica) -> None:
        is_default = replica.group == DEFAULT_GROUP
        if is_default:
            self._on_members(replica.core.configuration)
        else:
            self._network.group_changed(replica.group, replica.core.configuration)
        peers: dict[NodeId, str] = {}
        for configuration in (*self.additional_configurations().values(), self.configuration()):
            peers.update((member.name, member.peer_address) for member in configuration.members)
        self._network.connect(peers)
        if is_default:
            self._network.configuration_changed()

    def on_message(self, group: str, sender: NodeId, message: Message) -> None:
        replica = self._groups.get(group)
        if message.tag in CALL_TAGS:
            self._on_call(group, sender, message)
        elif type(message) is SleepReport:
            self._sleep_reports.receive(sender, message)
        elif replica is not None:
            if self.quarantines[group].stage is QuarantineStage.ISOLATED:
                return
            try:
                replica.receive(sender, message)
            except InvalidMessage as problem:
                self._log.warning(
                    "closing the connection of a peer that violated the engine's protocol",
                    group=group,
                    peer=sender,
                    message=type(message).__name__,
                    problem=str(problem),
                    remedy="check whether the peer's data was lost or restored from a copy, and whether it runs the same version",
                )
                raise ProtocolError(f"received an invalid {type(message).__name__} message from {sender}: {problem}") from None
        elif group in self._service_groups.names:
            pass  # The group has been created and will soon be hosted here too.
        elif self._groups and group not in self.unknown and len(self.unknown) < GROUPS_MAX:
            self.unknown[group] = None
            self._log.warning(
                "a peer sent a message for a group that is not hosted here",
                group=group,
                peer=sender,
                remedy="install the service that provides the group on this node too, and restart the node"
                if group.startswith(OWN_GROUP)
                else "add the group under `groups` in this node's configuration and restart the node, or remove the group from the "
                "peer's configuration",
            )

    def on_lost(self, peer: NodeId) -> None:
        self._sleep_reports.forget(peer)
        for replica in self._groups.values():
            replica.driver.unreachable(peer)

    def _on_reachable(self) -> None:
        for replica in self._groups.values():
            if isinstance(core := replica.core, LeaderBasedCore) and core.leader is None:
                replica.driver.feed(core.elections.peer_reachable)

    def _on_log_failed(self, problem: LogFailed) -> None:
        """Stops all replicas after the shared log has failed, because no replica can persist anything without the log."""
        for replica in self._groups.values():
            replica.fail(problem)

    def _on_failed(self, reason: str) -> None:
        """Closes the peer connections once every replica has failed, so that the peers detect the failure without waiting for a timeout."""
        if all(replica.state is not ReplicaState.RUNNING for replica in self._groups.values()):
            self._log.error("this node has stopped participating", reason=reason, remedy="fix the cause and restart the node")
            self._start(self._network.close())

    async def hand_over(self, timeout_s: float) -> None:
        """Stops hosting new groups, and transfers leadership of the groups that this node leads."""
        self._service_groups.stop()
        replicas = iter(list(self._groups.values()))

        async def take_turns() -> None:
            for replica in replicas:
                await replica.hand_over(timeout_s, self._network.is_up)

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*(take_turns() for _ in range(min(len(self._groups), TRANSFERS_MAX))))
