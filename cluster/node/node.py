"""One node: the process that hosts replicas, answers peers, clients and HTTP, and stops in good order.

Order of start: data directory, HTTP (so that /health answers), peers, forming or recovery, state, clients.
Order of stop (SIGTERM, SIGINT): hand over leadership, stop the replicas, flush and mark the log clean, exit 0.
"""

import asyncio
import importlib.metadata
import socket
from collections.abc import Coroutine, Iterable, Iterator, Mapping
from functools import partial

from quorate import logs
from quorate.clock import SkewedClock
from quorate.cluster.config.settings import UNSAFE, GroupConfig, NodeConfig
from quorate.cluster.http.samples import Sample
from quorate.cluster.node import engines
from quorate.cluster.node.addresses import AddressRecorder, announces_addresses
from quorate.cluster.node.alignment import MemberAlignment
from quorate.cluster.node.capacity.disk_reserve import DiskReserve
from quorate.cluster.node.capacity.quota import Quota, own_limit, with_bounded_log
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.hosting import Hosting
from quorate.cluster.node.leader_tasks import LeaderTask
from quorate.cluster.node.monitoring import metrics
from quorate.cluster.node.monitoring.activity import ActivityRecorder, Readings
from quorate.cluster.node.monitoring.readiness import Readiness
from quorate.cluster.node.monitoring.status import group_status
from quorate.cluster.node.ports import CONNECTIONS_MAX, Ports
from quorate.cluster.node.restored import install_restored
from quorate.cluster.node.rpc.backup_rpc import BackupService
from quorate.cluster.node.rpc.client_rpc import ClientService, ServingNode, answering
from quorate.cluster.node.rpc.digest_rpc import DigestService
from quorate.cluster.node.security import NodeSecurity
from quorate.cluster.node.services import Fact, NoSettings, Service, groups_of_services, installed
from quorate.cluster.node.upgrade import Upgrade
from quorate.cluster.peers.forming import Forming
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.peers.member_discovery import MemberDiscovery
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.group_machine import UNFINISHED
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.turns import TurnScheduler
from quorate.cluster.replicated_log import BUILT_IN_GROUPS, DEFAULT_GROUP, OLDER_OWN_GROUPS
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.wire.rpc import Method, Outbox, ServerConnection
from quorate.errors import BadRequest, Unavailable
from quorate.protocols.core import Configuration, Recovered
from quorate.testkit.node_faults.fault_rpc import FaultService
from quorate.testkit.node_faults.faulty_files import FaultyFiles

VERSION = importlib.metadata.version("quorate")

STOPPED_GROUPS_SHOWN = 10
"""Groups that /health names; a broken machine may have stopped thousands."""


class Node(ServingNode):
    """Everything that one process holds."""

    def __init__(self, config: NodeConfig, environment: Environment | None = None) -> None:
        self._own_groups = groups_of_services()
        if config.engine not in UNSAFE:
            own = {group: GroupConfig(machine=service) for group, service in self._own_groups.items()}
            config = config.model_copy(update={"groups": {**config.groups, **own}})
        self._environment = environment or Environment()
        limit = own_limit(config, self._environment.memory_limits())
        self.config = config = with_bounded_log(config, limit)
        self.quota = Quota(self, limit, lambda: self._network.quotas())
        self._clock = SkewedClock(self._environment.clock)
        # With the faulty layer, what is not synced stays in memory: kill -9 then loses what a power cut would.
        self.faulty_files = FaultyFiles(RealFiles()) if config.faults.files else None
        self.groups: dict[str, Replica] = {}
        self._log = logs.logger()
        self._started_ms = self._environment.clock.now_ms()
        self._stopping = asyncio.Event()
        self._outbox = Outbox()
        self._security = NodeSecurity(self, config, CONNECTIONS_MAX)
        self._services = [kind(self, getattr(config.services, name, None) or kind.Settings()) for name, kind in installed().items()]
        self._started: set[asyncio.Task[None]] = set()
        """What services have started and has not ended."""
        self._ports = Ports(self, self._environment, self._security, self._services, self._outbox)
        self._activity = ActivityRecorder(self, self._ports.meters, self._activity_readings)
        self._reserve = DiskReserve(self, config, partial(self._environment.free_bytes, config.data))
        self._readiness = Readiness(self._environment.clock, config.timing)
        self._tasks: asyncio.TaskGroup
        self._detail = "starting"
        self._forming: Forming | None = None

    # What services and HTTP ask.

    @property
    def name(self) -> str:
        return self.config.node

    @property
    def cluster_id(self) -> str:
        """What tells the cluster from every other of the same name; empty while it is not known here."""
        return self._directory.cluster_id

    @property
    def clock(self) -> SkewedClock:
        return self._clock

    def unix_ms(self) -> int:
        return self._environment.unix_ms()

    @property
    def credentials(self) -> Credentials:
        return self._security.credentials

    def service_of(self, group: str) -> Service:
        machine = self.config.of_group(group).machine
        return next((service for service in self._services if service.name == machine), None) or super().service_of(group)

    @property
    def replicas(self) -> Iterable[Replica]:
        return self.groups.values()

    def replica(self, group: str) -> Replica:
        replica = self.groups.get(group)
        if replica is not None:
            return replica
        if not self.groups:
            raise Unavailable(f"{self.config.node} is not serving yet: {self._waits_for}")
        if group in self._own_groups:
            if self.config.engine in UNSAFE:
                raise BadRequest(f"group {group!r} of a service needs another engine: {UNSAFE[self.config.engine]}")
            if self._awaits_upgrade(group):
                raise Unavailable(self._why_absent(group))
            raise Unavailable(f"{self.config.node} does not host group {group!r} yet: the leader of the default group founds it")
        raise BadRequest(f"no group {group!r} here; there are: {', '.join(self.groups)}")

    def _awaits_upgrade(self, group: str) -> bool:
        return group in self._own_groups and group not in OLDER_OWN_GROUPS and not self._directory.is_upgraded

    def _why_absent(self, group: str) -> str:
        if not self.groups:
            return self._waits_for
        return f"group {group!r} is new, and {UNFINISHED}" if self._awaits_upgrade(group) else f"no group {group!r} here"

    def reload_certificates(self) -> str:
        """Reads the TLS files again, and returns a description of the outcome."""
        return self._security.reload_certificates()

    def facts(self) -> Iterator[Fact]:
        for service in self._services:
            yield from service.facts()
        yield from self._security.facts()
        yield from self._upgrade.facts()

    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = self._tasks.create_task(self._guarded(work))
        self._started.add(task)
        task.add_done_callback(self._started.discard)
        return task

    async def _guarded(self, work: Coroutine[object, object, None]) -> None:
        """An exception out of a task of the group would end the node."""
        try:
            await work
        except Exception as error:
            self._log.error("work of a service failed", work=repr(work), reason=f"{type(error).__name__}: {error}", exc_info=error)

    def answer(self, connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
        self._tasks.create_task(answering(connection, id, work))

    def _start_own(self, work: Coroutine[object, object, None]) -> None:
        """In the node's task group; `work` must not raise."""
        self._tasks.create_task(work)

    @property
    def _waits_for(self) -> str:
        return self._forming.detail if self._forming is not None else self._detail

    def identity(self) -> dict[str, object]:
        return {
            "node": self.config.node,
            "cluster": self.config.cluster,
            "cluster_id": self.cluster_id,
            "storage": self._directory.storage,
            "protocol": PROTOCOL_VERSION,
            "upgrade_finished": self._directory.is_upgraded,
            "engine": self.config.engine,
            "version": VERSION,
            "peer_address": self.config.peer_address,
            "client_address": self.config.client_address,
        }

    def status(self) -> dict[str, object]:
        ready, detail = self.ready()
        member = self._hosting.configuration().get(self.config.node)
        return self.identity() | {
            "number": member.number if member is not None else 0,
            "incarnation": self._identity.incarnation,
            "uptime_ms": self._environment.clock.now_ms() - self._started_ms,
            "ready": ready,
            "ready_detail": detail,
            "http_address": self._ports.http_address,
            "disk_free_bytes": self._environment.free_bytes(self.config.data),
            "disk_size_bytes": metrics.disk_size_bytes(self.config.data),
            "facts": [{"what": fact.what, "how": fact.how, "is_alarming": fact.is_alarming} for fact in self._security.facts()],
            "data_directory": self._directory.path,
            "is_low_on_disk": self._reserve.is_low,
            "last_backup_unix_ms": self._directory.last_backup_unix_ms,
            "sync_p99_us": self._recent_syncs.p99_us(self._environment.clock.now_ms()),
            "groups": {name: self._group_status(replica) for name, replica in self.groups.items()},
            "unknown_groups": list(self._hosting.unknown),
            **self.quota.status(),
        }

    def status_of(self, group: str) -> dict[str, object]:
        """What clients of one group need; no group where it is not hosted. The whole status of a thousand would hold up the others."""
        replica = self.groups.get(group)
        if replica is None:
            return self.identity() | {"ready": False, "ready_detail": self._why_absent(group)}
        obstacle = self._obstacle(group, replica)
        return self.identity() | {
            "ready": not obstacle,
            "ready_detail": obstacle,
            "groups": {group: self._group_status(replica)},
        }

    def _group_status(self, replica: Replica) -> dict[str, object]:
        status = group_status(replica)
        if not self._is_ignored(replica):
            status["caught_up"] = self._readiness.is_caught_up(replica.group)
        for service in self._services:
            status |= service.status(replica)
        return status

    def health(self) -> tuple[bool, str]:
        """False once only a restart can help: the log failed, or every group stopped, those of services left aside. The reason names a
        group that stopped alone too."""
        if self._journal.failed is not None:
            return False, f"the log failed: {self._journal.failed}"
        stopped = [f"{name}: stopped: {replica.failure}" for name, replica in self.groups.items() if replica.failure]
        works = not self.groups or any(not replica.failure for name, replica in self.groups.items() if name not in self._own_groups)
        return works, "; ".join(stopped[:STOPPED_GROUPS_SHOWN])

    @property
    def is_serving(self) -> bool:
        """False before it is ready for the first time; may be asked before `run`."""
        return bool(self.groups) and self.ready()[0]

    def ready(self) -> tuple[bool, str]:
        """Whether the node has caught up with the leader of every group and is not about to stop; if not, the reason."""
        if self._stopping.is_set():
            return False, "stopping"
        if self._journal.failed is not None:
            return False, f"the log failed: {self._journal.failed}"
        if not self.groups:
            return False, self._waits_for
        for name, replica in self.groups.items():
            if not self._is_ignored(replica) and (obstacle := self._obstacle(name, replica)):
                return False, obstacle
        if absent := self._hosting.absent:
            return False, f"{absent[0]}: the group is not hosted here yet"
        return True, ""

    def _is_ignored(self, replica: Replica) -> bool:
        """Whether this is the group of another package's service that has stopped, or that too few nodes host yet to elect a leader.

        A broken service must not take all nodes out of service, and the rolling restart that installs one must be able to continue."""
        if replica.group not in self._own_groups or replica.group in BUILT_IN_GROUPS:
            return False
        return bool(replica.failure) or (replica.core.leader is None and not replica.core.status.last)

    def _obstacle(self, group: str, replica: Replica) -> str:
        """Why this group is not ready; empty if it is."""
        status = replica.core.status
        if replica.failure:
            return f"{group}: stopped: {replica.failure}"
        mine = status.configuration.get(self.config.node)
        if mine is None or mine.storage != self._directory.storage:
            return f"{group}: {'waiting for its leader to add this node' if group in self._own_groups else self._waits_for}"
        if status.leader is None:
            return f"{group}: no leader is known"
        if not self._readiness.is_caught_up(group):
            return f"{group}: catching up with the leader {status.leader}, applied up to index {replica.applier.index}"
        if mine.promote and not mine.voter:
            return f"{group}: waiting to be promoted to a voter"
        return ""

    def samples(self) -> Iterator[Sample]:
        yield from metrics.samples(self._readings())
        for service in self._services:
            yield from service.samples()

    def _readings(self) -> Iterator[metrics.Reading]:
        yield "up", {"node": self.config.node, "version": VERSION}, 1
        yield "client_connections", {}, len(self._ports.connections)
        yield "connections_refused", {}, self._ports.limit.refused_count
        yield from metrics.of_requests(self._ports.meters)
        yield "last_backup_timestamp_seconds", {}, self._directory.last_backup_unix_ms / 1000
        yield "disk_low", {}, self._reserve.is_low
        yield from self.quota.readings()
        yield from metrics.of_disk(self.config.data)
        yield from self._security.readings()
        yield from metrics.of_peers(self._network)
        yield from metrics.of_log(self._journal.counters)
        for replica in self.groups.values():
            yield from metrics.of_group(replica)

    def _activity_readings(self) -> Readings:
        access = self._security.access
        return Readings(
            corrupt_frame_count=self._network.corrupt_count,
            failed_handshake_count=self._security.failed_handshakes.count,
            refusal_count=access.audit.refusal_count if access is not None else 0,
            store_bytes=self.quota.used_bytes,
        )

    # Life.

    async def run(self) -> int:
        """Until `stop`. The exit code."""
        config = self.config
        files = self.faulty_files or self._environment.files
        engines.load(config.engine)
        if (unsafe := UNSAFE.get(config.engine)) is not None:
            self._log.warning("unsafe engine", what=unsafe)
        with DataDirectory.open(
            config.data,
            cluster=config.cluster,
            node=config.node,
            engine=config.engine,
            files=files,
            rng=self._environment.rng,
            unix_ms=self._environment.unix_ms(),
        ) as self._directory:
            async with asyncio.TaskGroup() as self._tasks:
                await self._serve()
        return 0

    def stop(self) -> None:
        """Stop in good order, soon."""
        self._stopping.set()

    def leave_to_parent(self) -> None:
        """This is a forked child, and the node a copy: it does nothing here any more, and the parent's goes on undisturbed."""
        for replica in self.groups.values():
            replica.driver.stop()
        self._journal.leave_to_parent()
        self._directory.close()  # else it would be in use for as long as the child lives
        for connection in self._ports.connections:
            connection.leave_to_parent("this node runs in the parent process")

    async def _serve(self) -> None:
        config = self.config
        on_put = self._environment.steps_journal
        options = JournalOptions(segment_bytes=config.log.segment_mib << 20, threads=on_put is None, on_put=on_put)
        self._journal = self._directory.open_journal(asyncio.get_running_loop(), options)
        self._journal.on_answered = self._outbox.flush
        self._recent_syncs = metrics.RecentSyncs(self._journal.counters)
        self._log.info("log opened", batches=self._journal.recovery.batch_count, syncs_with=self._directory.sync_method)
        if (torn := self._journal.recovery.torn) is not None:
            self._log.warning("torn tail cut: its write had not finished, nobody was told of it", file=torn.path, offset=torn.offset)
        try:
            await self._listen_and_host()
        finally:
            self._directory.close_journal(self._journal)

    async def _listen_and_host(self) -> None:
        self._meet_peers()
        self._ports.methods = self._methods()
        if self._environment.has_ports:
            await self._ports.listen(self._network)
            if self._environment.records_activity:
                self._ports.meters.measure(self._ports.methods)
                self.start(self._activity.keep_recording())
        serving = asyncio.create_task(self._host())
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait([serving, stopping], return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                serving.result()
            await stopping
            await self._hosting.stop()
            self._log.info("stopped")
        finally:
            serving.cancel()
            stopping.cancel()
            for task in self._started:
                task.cancel()
            for replica in self.groups.values():
                replica.stop()  # also where an error or a cancellation ends the node: nothing of it stays behind in the event loop
            await self._ports.close(self._network)

    def _meet_peers(self) -> None:
        """Who this node is to others, what it will host, and the network between them; nothing listens yet."""
        config, environment, own = self.config, self._environment, self._directory
        scheduler = TurnScheduler(self.clock, self._outbox.flush, environment.work_s, environment.timer_ticks)
        hosting = Hosting(config, environment, own, self._journal, self.clock, scheduler, self._start_own, self.groups, self._on_members)
        hosting.on_hosted = self._on_hosted
        self._hosting = hosting
        self._identity = PeerIdentity(
            config.cluster,
            config.node,
            own.storage,
            own.incarnation,
            config.peer_address,
            hosting.configuration,
            engine=config.engine,
            groups=hosting.further_configurations,
        )
        self._identity.tls = self._security.tls
        self._identity.quota_bytes = self.quota.own.size_bytes
        self._identity.record_cluster_id = own.record_cluster_id
        self._tell_cluster()
        if environment.has_ports and announces_addresses(config, own):
            self._identity.client_address = config.client_address
        self._network = PeerNetwork(
            self._identity,
            hosting.on_message,
            hosting.on_lost,
            self._outbox,
            rng=environment.rng,
            resolve=environment.resolve,
            routes=config.routes,
            coalesces=config.timing.coalesced,
            refusal=partial(self._ports.limit.refusal, "peer"),
        )
        self._network.set_listed({name: member.peer for name, member in config.members.items()})
        hosting.connect(self._network)
        self._addresses = AddressRecorder(self, self._network)
        self._upgrade = Upgrade(self, own, self._network)
        hosting.on_upgraded = self._upgrade.on_finished

    def _tell_cluster(self) -> None:
        """Peers are told what the data directory knows of the cluster."""
        identity, own = self._identity, self._directory
        identity.bootstrap = own.bootstrap.encode() if own.bootstrap is not None else b""
        identity.cluster_id, identity.is_upgraded = own.cluster_id, own.is_upgraded

    async def _host(self) -> None:
        """Recover or form, then host the groups."""
        recovered = self._journal.group(DEFAULT_GROUP).load()
        initial = await self._initial_configuration(recovered)
        if initial.members and await install_restored(self._directory, self._journal, initial):
            recovered = self._journal.group(DEFAULT_GROUP).load()
        await self._hosting.host(initial, recovered)
        self._forming_done()
        self.start(self._readiness.run())
        if self.config.discover.is_on:
            self.start(MemberDiscovery(self.config.discover, self._identity, self._environment.resolve).keep_finding(self._network))
        if self.config.disk.reserve_mib:
            self._network.on_low_disk = self._reserve.on_peer_low
            self.start(self._reserve.watch(self._network.tell_low_disk))
        self.start(self.quota.watch())
        self._environment.on_hosting()

    def _on_hosted(self, replica: Replica) -> None:
        self.quota.add(replica, self.service_of(replica.group))
        self._security.on_hosted(replica)
        self._addresses.watch(replica)
        self._readiness.add(replica)
        for service in self._services:
            if type(service).lead is not Service.lead:
                LeaderTask(self, service, replica).begin()
        if replica.group in self._own_groups:
            LeaderTask(self, MemberAlignment(self, NoSettings()), replica).begin()

    async def _initial_configuration(self, recovered: Recovered) -> Configuration:
        bootstrap = self._directory.bootstrap
        if bootstrap is not None:
            return bootstrap
        if recovered.snapshot is not None or recovered.entries or self.config.join:
            return Configuration()
        self._forming = Forming(self.config, self._identity, self._environment.resolve)
        initial = await self._forming.run()
        if initial.members:
            if self._forming.is_upgraded:
                self._directory.record_upgraded()
            self._directory.record_bootstrap(initial)
            self._tell_cluster()
            self._log.info("part of the cluster", members=list(initial.names), cluster_id=self.cluster_id)
        return initial

    def _forming_done(self) -> None:
        if self.replica(DEFAULT_GROUP).core.configuration.get(self.config.node) is not None:
            self._forming = None
        elif self._forming is None:
            self._detail = f"waiting to be added: run `quorate member add {self.config.node}`"

    def _on_members(self, configuration: Configuration) -> None:
        """The default group says who belongs to the cluster."""
        mine = configuration.get(self.config.node)
        self._identity.member = mine is not None and mine.storage == self._directory.storage
        if self._identity.member:
            self._forming = None
            node = self.config.node
            self._detail = f"{node} was taken out of the cluster: stop it, or bring it back with `quorate member add {node}`"

    # Clients.

    async def attach(self, connected: socket.socket) -> None:
        """Serve the client at the other end of this socket."""
        await self._ports.attach(connected)

    def _methods(self) -> Mapping[str, Method]:
        backups = BackupService(self, lambda group: self.config.of_group(group).machine, self._directory.record_backup)
        methods = ClientService(self).methods() | DigestService(self).methods() | backups.methods()
        methods |= self._security.methods()
        methods |= self._upgrade.methods()
        methods |= self._activity.methods()
        if self.config.faults.admin:
            methods |= FaultService(self.clock, self.faulty_files).methods()
        for service in self._services:
            own = service.methods()
            if taken := methods.keys() & own.keys():
                raise BadRequest(
                    f"service {service.name!r}: there is a method {min(taken)!r} already; begin its name with that of the service"
                )
            methods |= own
        if unguarded := [name for name, method in methods.items() if method.needs is None]:
            raise BadRequest(f"the method {unguarded[0]!r} does not say who may call it: give its Method `needs` (docs/services.md)")
        return methods
