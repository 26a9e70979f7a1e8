"""The life cycle of a node, which opens its data, finds its cluster, hosts its groups and shuts down gracefully.

The node's components are created in wiring.py.

At startup, the node opens the data directory, the HTTP port (so that /health responds) and the peer port. It then bootstraps or recovers,
loads its state, and serves clients.

On SIGTERM or SIGINT, the node transfers leadership, stops its replicas and flushes the log. It then marks the log as cleanly closed and
exits with status 0.
"""

import asyncio
from collections.abc import Iterator, Mapping

from quorate.cluster.config.settings import UNSAFE, NodeConfig
from quorate.cluster.http.samples import Sample
from quorate.cluster.node import engines
from quorate.cluster.node.alignment import MemberAlignment
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.leader_tasks import LeaderTask
from quorate.cluster.node.monitoring import health, status
from quorate.cluster.node.restored import install_restored
from quorate.cluster.node.services import NoSettings, Service
from quorate.cluster.node.wiring import WiredNode, describe_cluster
from quorate.cluster.peers.bootstrap import Bootstrapper
from quorate.cluster.peers.member_discovery import MemberDiscovery
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.files import Files
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.wire.rpc import Method
from quorate.protocols.core import Configuration, Recovered


class Node(WiredNode):
    """A cluster node. `run` starts the node, and `stop` shuts it down."""

    def __init__(self, config: NodeConfig, environment: Environment | None = None) -> None:
        super().__init__(config, environment or Environment())
        self.faulty_files: Files | None = None
        self._fault_methods: Mapping[str, Method] = {}
        if config.faults.files or config.faults.admin:
            # This is the only place where a node imports the test kit. The import rules in pyproject.toml allow it.
            from quorate.testkit.node_faults.fault_rpc import fault_injection

            self.faulty_files, self._fault_methods = fault_injection(config.faults, self.clock, self.replica)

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
            async with self._tasks:
                await self._serve(directory)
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
        self._log.info("log opened", batches=journal.recovery.batch_count, syncs_with=directory.sync_method)
        if (torn := journal.recovery.torn) is not None:
            self._log.warning(
                "torn tail truncated: the last write was incomplete and had not been acknowledged", file=torn.path, offset=torn.offset
            )
        try:
            self.connect_parts(directory, journal, self._on_hosted, self._on_members)
            await self._listen_and_host()
        finally:
            directory.close_journal(journal)

    async def _listen_and_host(self) -> None:
        self.ports.methods = self.method_table(self._fault_methods)
        if self.environment.has_ports:
            await self.ports.listen(self.opened.network, self.health, self.ready, self.samples)
            if self.environment.records_activity:
                self.ports.meters.measure(self.ports.methods)
                self.start(self.activity.keep_recording())
        serving = asyncio.create_task(self._host())
        stopping = asyncio.create_task(self.stopping.wait())
        try:
            await asyncio.wait([serving, stopping], return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                serving.result()
            await stopping
            await self.opened.hosting.stop()
            self._log.info("stopped")
        finally:
            serving.cancel()
            stopping.cancel()
            for task in self._started:
                task.cancel()
            for replica in self.groups.values():
                replica.stop()  # This also runs after an error or cancellation, so that nothing is left behind in the event loop.
            await self.ports.close(self.opened.network)

    async def _host(self) -> None:
        """Recovers or bootstraps the cluster, and then hosts the groups."""
        directory, journal, network = self.opened.directory, self.opened.journal, self.opened.network
        recovered = journal.group(DEFAULT_GROUP).load()
        initial = await self._initial_configuration(recovered)
        if initial.members and await install_restored(directory, journal, initial):
            recovered = journal.group(DEFAULT_GROUP).load()
        await self.opened.hosting.host(initial, recovered)
        self._on_bootstrap_done()
        self.start(self.readiness.run())
        if self.config.discover.is_on:
            self.start(MemberDiscovery(self.config.discover, network.identity, self.environment.resolve).keep_discovering(network))
        if self.config.replicas.check_interval_s and self.environment.has_ports:
            self.start(self.replica_checks.keep_checking())
        if self.config.disk.reserve_mib:
            network.on_low_disk = self.reserve.on_peer_low
            self.start(self.reserve.watch(network.notify_low_disk))
        self.start(self.quota.watch())
        self.environment.on_hosting()

    def _on_hosted(self, replica: Replica) -> None:
        self.quota.add(replica, self.service_of(replica.group))
        self.security.on_hosted(replica)
        self.replica_checks.on_hosted(replica)
        self.opened.addresses.watch(replica)
        self.readiness.add(replica)
        for service in self.services:
            service.on_hosted(replica)
            if type(service).lead is not Service.lead:
                LeaderTask(self, service, replica).begin()
        if replica.group in self.service_groups:
            LeaderTask(self, MemberAlignment(self, NoSettings()), replica).begin()

    async def _initial_configuration(self, recovered: Recovered) -> Configuration:
        directory, identity = self.opened.directory, self.opened.network.identity
        if directory.bootstrap is not None:
            return directory.bootstrap
        if recovered.snapshot is not None or recovered.entries or self.config.join:
            return Configuration()
        self._bootstrapper = Bootstrapper(self.config, identity, self.environment.resolve)
        initial = await self._bootstrapper.run()
        if initial.members:
            directory.record_commands_version(self._bootstrapper.commands_version)
            directory.record_bootstrap(initial)
            describe_cluster(identity, directory)
            self._log.info("joined the cluster", members=list(initial.names), cluster_id=self.cluster_id)
        return initial

    def _on_bootstrap_done(self) -> None:
        if self.replica(DEFAULT_GROUP).core.configuration.get(self.config.node) is not None:
            self._bootstrapper = None
        elif self._bootstrapper is None:
            self._detail = f"waiting to be added: run `quorate member add {self.config.node}`"

    def _on_members(self, configuration: Configuration) -> None:
        """Updates this node's membership state from the default group's configuration."""
        identity, mine = self.opened.network.identity, configuration.get(self.config.node)
        identity.member = mine is not None and mine.storage == self.opened.directory.storage
        if identity.member:
            self._bootstrapper = None
            node = self.config.node
            self._detail = f"{node} was removed from the cluster: stop it, or add it again with `quorate member add {node}`"
