"""Creates and connects the components of a node, and implements the interface that services use.

Most components are created in the constructor. The components that need the data directory are created by `connect_parts`. node.py starts
and stops the components, and the monitoring package reports on them.
"""

import asyncio
import importlib.metadata
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from quorate import logs
from quorate.clock import SkewedClock
from quorate.cluster.alarms import Alarms
from quorate.cluster.config.settings import TICK_MS, UNSAFE, GroupConfig, NodeConfig
from quorate.cluster.http.guard import HttpGuard
from quorate.cluster.node.addresses import AddressRecorder, announces_addresses
from quorate.cluster.node.capacity.disk_reserve import DiskReserve, DiskSpace
from quorate.cluster.node.capacity.quota import Quota, own_limit, own_memory_bytes, with_bounded_log
from quorate.cluster.node.disk.scrubbing import Scrubber
from quorate.cluster.node.disk.stalls import StallDetector
from quorate.cluster.node.divergence.checks import ReplicaChecks
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.hosting import GroupHost
from quorate.cluster.node.monitoring.activity import ActivityRecorder, Readings
from quorate.cluster.node.monitoring.loop_steps import StepMeter
from quorate.cluster.node.monitoring.metrics import RecentSyncs
from quorate.cluster.node.monitoring.readiness import Readiness
from quorate.cluster.node.ports import CONNECTIONS_MAX, Ports
from quorate.cluster.node.repair import MemberRepair
from quorate.cluster.node.rpc.backup import BackupService
from quorate.cluster.node.rpc.client import ClientService, ServingNode
from quorate.cluster.node.security import NodeSecurity
from quorate.cluster.node.services import Service, StatusLine, groups_of_services, installed_services, settings_of
from quorate.cluster.node.tasks import NodeTasks, respond_with
from quorate.cluster.node.upgrade import Upgrade
from quorate.cluster.peers.bootstrap import Bootstrapper
from quorate.cluster.peers.clone_detection import CloneDetector
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.group_machine import UNFINISHED_UPGRADE
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.turns import GAPS_PER_ELECTION_TIMEOUT, TurnScheduler
from quorate.cluster.replicated_log import DEFAULT_GROUP, version_of_group
from quorate.cluster.scheduler import Scheduler
from quorate.cluster.security.access.control import AccessControl
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.cluster.wire.budgets import MEMORY_BYTES_MAX, Budgets
from quorate.cluster.wire.methods import Method, mistake_in
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.stream import StreamFlusher
from quorate.errors import BadRequest, Unavailable
from quorate.protocols.core import Configuration

VERSION = importlib.metadata.version("quorate")


@dataclass(frozen=True, slots=True)
class OpenParts:
    """The parts of a node that exist once its data directory and its log are open."""

    directory: DataDirectory
    journal: WriteAheadLog
    recent_syncs: RecentSyncs
    hosting: GroupHost
    network: PeerNetwork
    addresses: AddressRecorder
    upgrade: Upgrade
    clone_detector: CloneDetector
    repair: MemberRepair
    stalls: StallDetector
    scrubber: Scrubber
    checks: ReplicaChecks


class WiredNode(ServingNode):
    """The components and state of a node. `Node` adds the life cycle and the reports."""

    def __init__(self, config: NodeConfig, environment: Environment) -> None:
        self.service_groups = groups_of_services()
        if config.engine not in UNSAFE:
            own = {group: GroupConfig(machine=service) for group, service in self.service_groups.items()}
            config = config.model_copy(update={"groups": {**config.groups, **own}})
        self.environment = environment
        self.fault_proxy = config.faults.proxy
        memory = environment.memory_limits()
        limit = own_limit(config, memory)
        self.budgets = Budgets(Scheduler(environment.work_s), own_memory_bytes(config, memory) or MEMORY_BYTES_MAX)
        self.config = config = with_bounded_log(config, limit)
        self.quota = Quota(self, limit, lambda: self.opened.network.quotas())
        self._clock = SkewedClock(environment.clock)
        self.groups: dict[str, Replica] = {}
        self._log = logs.logger()
        self.alarms = Alarms()
        self.steps = StepMeter(environment.clock, environment.cpu_s, self.alarms)
        self.started_ms = environment.clock.now_ms()
        self.stopping = asyncio.Event()
        self.tasks = NodeTasks()
        self._outbox = StreamFlusher()
        self.security = NodeSecurity(self, config, CONNECTIONS_MAX)
        self.services = [kind(self, settings_of(kind, config)) for kind in installed_services().values()]
        self.ports = Ports(self, config, environment, self.security, self.services, self._outbox)
        self.activity = ActivityRecorder(self, self.ports.meters, self._activity_readings)
        self.space = DiskSpace(config.data, environment.free_bytes)
        self.reserve = DiskReserve(self, config, lambda: self.space.free_bytes)
        self.readiness = Readiness(environment.clock, config.timing)
        self._detail = "starting"
        self._bootstrapper: Bootstrapper | None = None
        self._opened: OpenParts | None = None

    @property
    def opened(self) -> OpenParts:
        assert self._opened is not None, "the node has not opened its data directory"
        return self._opened

    def connect_parts(
        self,
        directory: DataDirectory,
        journal: WriteAheadLog,
        on_hosted: Callable[[Replica], None],
        on_members: Callable[[Configuration], None],
    ) -> None:
        """Creates the components that need the data directory. This does not open any ports or start any tasks."""
        config, environment = self.config, self.environment
        clone_detector = CloneDetector(config.node, directory, journal, self.alarms, partial(self.readiness.is_caught_up, DEFAULT_GROUP))

        def on_synced() -> None:
            scheduler.on_synced()
            clone_detector.changed.set()

        journal.on_synced = on_synced
        scheduler = TurnScheduler(
            self.clock,
            self._outbox.flush,
            self.budgets.scheduler,
            timer_ticks=environment.timer_ticks,
            gap_ticks=config.timing.election_timeout_ms // TICK_MS // GAPS_PER_ELECTION_TIMEOUT,
            may_rest=environment.timer_rests,
            on_tick=self.steps.on_tick,
            encoded_bytes=lambda: network.encoded_bytes,
        )
        start = self.tasks.start_fatal
        hosting = GroupHost(config, environment, directory, journal, self.clock, scheduler, start, self.groups, on_hosted, on_members)
        network: PeerNetwork = PeerNetwork(
            self._peer_identity(directory, hosting),
            hosting.on_message,
            hosting.on_lost,
            self._outbox,
            rng=environment.rng,
            resolve=environment.resolve,
            routes=config.routes,
            coalesces=config.timing.coalesced,
            refusal=partial(self.ports.limit.refusal, "peer"),
            clone_detector=clone_detector,
            log_sequence=lambda: journal.sequence,
            patience_s=config.timing.election_timeout_ms / 1000,
        )
        self.peers = network
        network.set_listed({name: member.peer for name, member in config.members.items()})
        checks = ReplicaChecks(self, config, self.alarms, network, hosting.quarantines)
        upgrade = Upgrade(self, directory, network)
        hosting.connect(network, checks.calls.receive, upgrade.on_version)
        self.space.measure()
        self.security.on_opened(directory)
        self._opened = OpenParts(
            directory=directory,
            journal=journal,
            recent_syncs=RecentSyncs(journal.counters),
            hosting=hosting,
            network=network,
            addresses=AddressRecorder(self, network),
            upgrade=upgrade,
            clone_detector=clone_detector,
            repair=MemberRepair(self, network, clone_detector),
            stalls=StallDetector(self, config, self.alarms, directory, journal, network),
            scrubber=Scrubber(self, self.alarms, directory, journal, self._disk_queue()),
            checks=checks,
        )

    def _peer_identity(self, directory: DataDirectory, hosting: GroupHost) -> PeerIdentity:
        config = self.config
        identity = PeerIdentity(
            config.cluster,
            config.node,
            directory.storage,
            directory.incarnation,
            config.peer_address,
            hosting.configuration,
            engine=config.engine,
            groups=hosting.additional_configurations,
            client_address=config.client_address if self.environment.has_ports and announces_addresses(config, directory) else "",
            quota_bytes=self.quota.own.size_bytes,
            lease_ms=config.timing.lease_ms,
            priority=config.priority,
            record_cluster_id=directory.record_cluster_id,
            tls=self.security.tls,
        )
        describe_cluster(identity, directory)
        identity.member = bool(directory.suspension)  # Empty peers must not form a new cluster with a suspended node.
        identity.is_joining = config.join
        return identity

    def _disk_queue(self) -> DiskQueue:
        return DiskQueue(self.environment.in_background)

    def watch_disk(self) -> None:
        """Starts the tasks that watch the disk and its files."""
        stalls, scrubber = self.opened.stalls, self.opened.scrubber
        self.start(self.space.keep_measuring(self._disk_queue(), lambda: self.opened.journal.counters.sync_count))
        self.start(stalls.keep_probing(self._disk_queue()))
        for work in (stalls.watch, scrubber.keep_scrubbing, scrubber.keep_watching_files, scrubber.keep_watching_tail):
            self.start(work())

    def _record_backup(self, unix_ms: int) -> None:
        directory = self.opened.directory
        directory.last_backup_unix_ms = unix_ms  # If the disk is full or stalled, the time is kept in memory until the next restart.
        self._disk_queue().submit(partial(directory.record_backup, unix_ms), lambda _: None, lambda _: None)

    def method_table(self, faults: Mapping[str, Method]) -> Mapping[str, Method]:
        """Returns the RPC methods of the node's components and services.

        Raises `BadRequest` if two methods have the same name, or if a method is declared wrongly.
        """
        backups = BackupService(
            self, lambda group: self.config.for_group(group).machine, self._record_backup, is_open=self.config.access.mode == "open"
        )
        methods = ClientService(self, self.opened.network).methods() | backups.methods() | self.opened.checks.methods()
        methods |= self.security.methods() | self.opened.upgrade.methods() | self.activity.methods()
        methods |= self.ports.relay.methods() | self.ports.relayed.methods()
        methods |= faults
        for service in self.services:
            own = service.methods()
            if taken := methods.keys() & own.keys():
                raise BadRequest(
                    f"service {service.name!r}: a method named {min(taken)!r} already exists; prefix the method name with the service name"
                )
            methods |= own
        for name, method in methods.items():
            if mistake := mistake_in(method):
                raise BadRequest(f"the method {name!r} {mistake} (see docs/internals/writing-a-service.md)")
        return methods

    def _activity_readings(self) -> Readings:
        access = self.security.access
        return Readings(
            corrupt_frame_count=self.opened.network.corrupt_count,
            failed_handshake_count=self.security.failed_handshakes.count,
            refusal_count=access.audit.refusal_count if access is not None else 0,
            store_bytes=self.quota.used_bytes,
            links={peer: not problem for peer, problem in self.opened.network.link_problems().items()},
        )

    # The interface for services.

    @property
    def name(self) -> str:
        return self.config.node

    @property
    def cluster_id(self) -> str:
        return self.opened.directory.cluster_id

    @property
    def election_timeout_ms(self) -> int:
        return self.config.timing.election_timeout_ms

    @property
    def clock(self) -> SkewedClock:
        return self._clock

    def unix_ms(self) -> int:
        return self.environment.unix_ms()

    @property
    def credentials(self) -> Credentials:
        return self.security.credentials

    @property
    def is_over_quota(self) -> bool:
        return self.quota.is_exceeded

    @property
    def uses_tls(self) -> bool:
        return self.security.tls is not None

    @property
    def access(self) -> AccessControl | None:
        return self.security.access

    def is_known_host(self, host_header: str, transport: asyncio.BaseTransport | None = None) -> bool:
        return self.http_guard.is_known_host(host_header, transport)

    @property
    def http_guard(self) -> HttpGuard:
        return self.ports.http_guard

    def service_of(self, group: str) -> Service:
        machine = self.config.for_group(group).machine
        return next((service for service in self.services if service.name == machine), None) or super().service_of(group)

    @property
    def replicas(self) -> Iterable[Replica]:
        return self.groups.values()

    def replica(self, group: str) -> Replica:
        replica = self.groups.get(group)
        if replica is not None:
            return replica
        if not self.groups:
            raise Unavailable(f"{self.config.node} is not serving yet: {self.waiting_reason}")
        if group in self.service_groups:
            if self.config.engine in UNSAFE:
                raise BadRequest(f"service group {group!r} requires another engine: {UNSAFE[self.config.engine]}")
            if self._awaits_upgrade(group):
                raise Unavailable(self.absence_reason(group))
            raise Unavailable(f"{self.config.node} does not host group {group!r} yet; the leader of the default group must create it first")
        raise BadRequest(f"no group {group!r} on this node; available groups: {', '.join(self.groups)}")

    def _awaits_upgrade(self, group: str) -> bool:
        return group in self.service_groups and version_of_group(group) > self.opened.directory.commands_version

    def absence_reason(self, group: str) -> str:
        if not self.groups:
            return self.waiting_reason
        return (
            f"group {group!r} cannot be created yet, because {UNFINISHED_UPGRADE}"
            if self._awaits_upgrade(group)
            else f"no group {group!r} on this node"
        )

    @property
    def founder_count(self) -> int:
        """The number of nodes with which this one would create a cluster if their disks were empty, or 0 if it never would."""
        config, initial = self.config, self.opened.directory.bootstrap
        if config.join or self.environment.is_supervised:
            return 0
        return len(config.members) or config.discover.expect or (len(initial.members) if initial else 0)

    def facts(self) -> Iterator[StatusLine]:
        for service in self.services:
            yield from service.facts()
        yield from self.security.facts()
        yield from self.opened.upgrade.facts()

    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        return self.tasks.start_logged(work)

    def answer(self, connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
        self.start(respond_with(connection, id, work)).add_done_callback(lambda _: work.close())

    @property
    def waiting_reason(self) -> str:
        """The reason why this node is not a serving member of a cluster."""
        return self._bootstrapper.detail if self._bootstrapper is not None else self._detail


def describe_cluster(identity: PeerIdentity, directory: DataDirectory) -> None:
    """Copies the cluster information from the data directory into the identity that this node presents to its peers."""
    identity.bootstrap = directory.bootstrap.encode() if directory.bootstrap is not None else b""
    identity.cluster_id, identity.commands_version = directory.cluster_id, directory.commands_version
