"""The life cycle of a node, which opens its data, finds its cluster, hosts its groups and shuts down gracefully.

The node's components are created in wiring.py.

At startup, the node opens the data directory, the HTTP port (so that /health responds) and the peer port. It then bootstraps or recovers,
loads its state, and serves clients.

On SIGTERM or SIGINT, the node stops accepting work, transfers leadership and finishes the requests that it has accepted. It then stops its
replicas, flushes the log, marks it as cleanly closed and exits with status 0.
"""

import asyncio
from collections.abc import Iterator, Mapping

from quorate.cluster.config.settings import UNSAFE, ConfigError, NodeConfig
from quorate.cluster.founding import founding_problem
from quorate.cluster.http.samples import Sample
from quorate.cluster.node import engines, repair, suspension
from quorate.cluster.node.alignment import FormerMemberRemoval, MemberAlignment
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.leader_tasks import LeaderTask
from quorate.cluster.node.monitoring import health, status
from quorate.cluster.node.restored import install_restored
from quorate.cluster.node.services import NoSettings, Service
from quorate.cluster.node.wiring import WiredNode, describe_cluster
from quorate.cluster.peers.bootstrap import Bootstrapper
from quorate.cluster.peers.clocks import ClockComparison
from quorate.cluster.peers.member_discovery import MemberDiscovery
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import StorageError
from quorate.cluster.storage.files import Files
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.storage_ids import descent_of
from quorate.cluster.wire.draining import wait_while
from quorate.cluster.wire.methods import Method
from quorate.protocols.core import Configuration, Recovered
lazy from quorate.testkit.node_faults.fault_rpc import fault_injection

HAND_OVER_S, DRAIN_SERVICES_S, DRAIN_CLIENTS_S = 3.0, 5.0, 1.5
"""The time limits of a graceful stop. The first is part of the second. The log must be closed in the rest of `STOP_WITHIN_S`."""
RESTART_S = 5.0
"""How long a restarted node holds requests back while it is not ready. Clients of the HTTP and etcd ports would not retry an error."""


class Node(WiredNode):
    """A cluster node. `run` starts the node, and `stop` shuts it down."""

    def __init__(self, config: NodeConfig, environment: Environment | None = None) -> None:
        super().__init__(config, environment or Environment())
        self.starts_again = False
        """True if `run` has returned in order to suspend or rebuild the node (suspension.py). The caller then runs a new `Node`."""
        self.faulty_files: Files | None = None
        self._fault_methods: Mapping[str, Method] = {}
        if config.faults.files or config.faults.admin or self.fault_proxy:
            self.faulty_files, self._fault_methods = fault_injection(self)

    def identity(self) -> dict[str, object]:
        return status.identity(self)

    def status(self) -> dict[str, object]:
        return status.status(self)

    def status_of(self, group: str) -> dict[str, object]:
        return status.status_of(self, group)

    def samples(self) -> Iterator[Sample]:
        return status.samples(self)

    def health(self) -> tuple[bool, str]:
        return health.health(self)

    def ready(self) -> tuple[bool, str]:
        return health.ready(self)

    def _is_ready_in(self, group: str) -> bool:
        return group in self.groups and not health.unready_reason(self, group, self.groups[group])

    @property
    def is_serving(self) -> bool:
        """True if the node hosts its groups and is ready. This property can be read before `run` is called."""
        return bool(self.groups) and self.ready()[0]

    async def run(self) -> int:
        """Runs the node until `stop` is called, and returns the exit code."""
        config = self.config
        files = self.faulty_files or self.environment.files
        engines.load(config.engine)
        if (unsafe := UNSAFE.get(config.engine)) is not None:
            self._log.warning("unsafe engine", what=unsafe)
        with DataDirectory.open(
            config.data,
            cluster=config.cluster,
            node=config.node,
            engine=config.engine,
            files=files,
            rng=self.environment.rng,
            unix_ms=self.environment.unix_ms(),
        ) as directory:
            try:
                await self.tasks.run(self._serve(directory.stand_in() if directory.suspension else directory))
            except ExceptionGroup as group:
                self.starts_again = suspension.record_stop(directory, group.exceptions[0], config.engine)
                if not self.starts_again:
                    raise
        return 0

    def stop(self) -> None:
        """Requests a graceful shutdown."""
        self.stopping.set()

    def leave_to_parent(self) -> None:
        """Deactivates the node in a forked child process. The node in the parent process keeps running."""
        for replica in self.groups.values():
            replica.driver.stop()
        self.opened.journal.leave_to_parent()
        self.opened.directory.close()  # Otherwise the directory would stay locked for as long as the child lives.
        for connection in self.ports.connections:
            connection.leave_to_parent("this node runs in the parent process")

    async def _serve(self, directory: DataDirectory) -> None:
        on_put = self.environment.steps_journal
        options = JournalOptions(segment_bytes=self.config.log.segment_mib << 20, threads=on_put is None, on_put=on_put)
        journal = directory.open_journal(asyncio.get_running_loop(), options)
        try:
            directory.begin_run(journal)
        except Exception:
            journal.close()
            raise
        if not directory.suspension:
            self._log.info("log opened", batches=journal.recovery.batch_count, syncs_with=directory.sync_method)
        if (torn := journal.recovery.torn) is not None:
            self._log.warning(
                "torn tail truncated: the last write was incomplete and had not been acknowledged", file=torn.path, offset=torn.offset
            )
        try:
            self.connect_parts(directory, journal, self._on_hosted, self._on_members)
            self.opened.network.on_disqualified = self._on_disqualified
            await self._listen_and_host()
        finally:
            directory.close_journal(journal)
            if self._opened is not None:
                self._opened.clone_detector.close()

    def _on_disqualified(self, reason: StorageError) -> None:
        async def fail() -> None:
            raise reason

        self.opened.network.on_disqualified = lambda reason: None
        self.tasks.start_fatal(fail())

    async def _listen(self) -> None:
        self.is_restarting = self.opened.directory.incarnation > 1
        await self.ports.listen(self.opened.network, self.health, self.ready, self.samples)
        self.is_restarting &= bool(self.ports.http_address or self.ports.service_addresses)
        if self.is_restarting:
            self.start(self._end_restart())
        if self.environment.records_activity:
            self.ports.meters.measure(self.ports.methods)
            self.start(self.activity.keep_recording())

    async def _listen_and_host(self) -> None:
        self.ports.methods = self.method_table(self._fault_methods)
        tasks: list[asyncio.Task[object]] = []
        try:
            if self.environment.has_ports:
                await self._listen()  # A peer can disqualify the node as soon as the peer port is open.
            work = self._stay_suspended if self.opened.directory.suspension else self._host
            serving, stopping = asyncio.create_task(work()), asyncio.create_task(self.stopping.wait())
            tasks += serving, stopping
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                serving.result()
            await stopping
            await self._drain()
            self._log.info("stopped")
        finally:
            for task in tasks:
                task.cancel()
            self.tasks.cancel_logged()
            for replica in self.groups.values():
                replica.stop()  # This also runs after an error or cancellation, so that nothing is left behind in the event loop.
            await self.ports.close(self.opened.network)

    async def _end_restart(self) -> None:
        await wait_while(lambda: not self.is_serving and not self.stopping.is_set(), RESTART_S)
        self.is_restarting = False

    async def _drain(self) -> None:
        """Drains the client port last, because the requests of the other ports pass through it if this node remains the leader."""
        hosting = self.opened.hosting
        await self.ports.drain_services(lambda: hosting.hand_over(HAND_OVER_S), DRAIN_SERVICES_S)
        if self.environment.has_ports:  # An embedded node has no peers, and its client closes first.
            # The node may have won an election in the meantime.
            await asyncio.gather(hosting.hand_over(DRAIN_CLIENTS_S), self.ports.drain_clients(DRAIN_CLIENTS_S))

    def _set_detail(self, detail: str) -> None:
        self._detail = detail

    async def _stay_suspended(self) -> None:
        self._keep_discovering()
        await suspension.Suspension(
            self.opened.directory, self.opened.network, self.opened.clone_detector, self.alarms, self._set_detail
        ).run()

    def _keep_discovering(self) -> None:
        if self.config.discover.is_on:
            network = self.opened.network
            self.start(MemberDiscovery(self.config.discover, network.identity, self.environment.resolve).keep_discovering(network))

    async def _host(self) -> None:
        """Recovers or bootstraps the cluster, and then hosts the groups."""
        directory, journal, network = self.opened.directory, self.opened.journal, self.opened.network
        clocks = ClockComparison(network, self.alarms, self.unix_ms)  # It answers the probes of the peers while the groups are loading.
        recovered = journal.group(DEFAULT_GROUP).load()
        initial = await self._initial_configuration(recovered)
        network.identity.is_joining = not initial.members
        if directory.files.exists(directory.restored_path) and (recovered.promise is not None or recovered.entries):
            directory.remove_restored()  # The node has taken part since the restore, so an earlier copy has left the file behind.
        if initial.members and await install_restored(directory, journal, initial):
            recovered = journal.group(DEFAULT_GROUP).load()
        await self.opened.hosting.host(initial, recovered)
        self._check_founders()
        self._on_bootstrap_done()
        self.start(self.readiness.run())
        self.start(self.opened.clone_detector.run(self.environment.in_background, network.exchange_marks))
        if directory.repair_reason:
            self.start(
                suspension.await_repair(
                    directory, network, self.opened.clone_detector, self.alarms, self._set_detail, lambda: self.is_serving
                )
            )
        self._keep_discovering()
        if self.config.replicas.check_interval_s and self.environment.has_ports:
            self.start(self.opened.checks.keep_checking())
        if self.config.disk.reserve_mib:
            network.on_low_disk = self.reserve.on_peer_low
            self.start(self.reserve.watch(network.notify_low_disk))
        self.start(self.quota.watch())
        self.watch_disk()
        if self.environment.has_ports:
            self.start(clocks.keep_comparing())
        self.environment.on_hosting()
        self.steps.start()

    def _on_hosted(self, replica: Replica) -> None:
        self.quota.add(replica, self.service_of(replica.group))
        self.security.on_hosted(replica)
        self.opened.checks.on_hosted(replica)
        self.opened.addresses.watch(replica)
        self.opened.repair.watch(replica)
        if replica.group == DEFAULT_GROUP:
            self.opened.upgrade.watch(replica)
        self.readiness.add(replica)
        self.opened.scrubber.add(replica)
        for service in self.services:
            service.on_hosted(replica)
            if type(service).lead is not Service.lead:
                LeaderTask(self, service, replica).begin()
        if replica.group in self.service_groups:
            LeaderTask(self, MemberAlignment(self, NoSettings()), replica).begin()
        elif replica.group != DEFAULT_GROUP and self.opened.directory.incarnation > 1 and not replica.core.status.last:
            LeaderTask(self, FormerMemberRemoval(self, NoSettings()), replica).begin()

    async def _initial_configuration(self, recovered: Recovered) -> Configuration:
        directory, identity = self.opened.directory, self.opened.network.identity
        if directory.bootstrap is not None:
            return directory.bootstrap
        if recovered.snapshot is not None or recovered.entries or self.config.join or descent_of(directory.storage).generation:
            return Configuration()
        self._bootstrapper = Bootstrapper(self.config, identity, self.environment.resolve)
        initial = await self._bootstrapper.run(may_have_grown=self.environment.has_ports and not self.environment.is_first_start)
        if initial.members:
            directory.record_commands_version(self._bootstrapper.commands_version)
            directory.record_bootstrap(initial)
            describe_cluster(identity, directory)
            self._log.info("joined the cluster", members=list(initial.names), cluster_id=self.cluster_id)
        return initial

    def _check_founders(self) -> None:
        """Refuses settings that could create a second cluster, provided that the other voters can serve without the founders."""
        voter_count = len(self.opened.hosting.configuration().voters)
        if self.opened.directory.is_upgraded and 0 < 2 * self.founder_count < voter_count:
            raise ConfigError(founding_problem(self.name, self.founder_count, voter_count))

    def _on_bootstrap_done(self) -> None:
        if self.replica(DEFAULT_GROUP).core.configuration.get(self.config.node) is not None:
            self._bootstrapper = None
        elif self.config.join and self.opened.directory.files.exists(self.opened.directory.restored_path):
            self._detail = (
                "the restored backup is not used with join = true: remove that setting, and list only the restored nodes in `members`. "
                "For a local cluster, run `quorate up --from BACKUP --data NEW_DIR` instead"
            )
        elif self._bootstrapper is None:
            self._detail = f"waiting to be added: run `quorate member add {self.name}`, or `member replace` if it has lost its disk"

    def _on_members(self, configuration: Configuration) -> None:
        """Updates this node's membership state from the default group's configuration."""
        identity, mine = self.opened.network.identity, configuration.get(self.config.node)
        identity.member = mine is not None and mine.storage == self.opened.directory.storage
        is_replaceable = repair.is_replaceable(self.name, configuration) if identity.member else bool(self.opened.directory.repair_reason)
        self.opened.directory.high_water.is_replaceable = is_replaceable and self.config.engine not in UNSAFE
        if identity.member:
            self._bootstrapper = None
            node = self.config.node
            self._detail = f"{node} was removed from the cluster: stop it, or add it again with `quorate member add {node}`"
