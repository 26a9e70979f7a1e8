"""A whole cluster in one process, with real nodes and clients in a simulated environment.

A run depends only on the seed, the settings and the caller's actions.
"""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from random import Random

import structlog

from quorate.clock import Cancellable
from quorate.cluster.client.client import Client
from quorate.cluster.node.engines import make_core
from quorate.cluster.node.environment import MakeCore
from quorate.cluster.node.services import groups_of_services
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.wire.tcp import Resolve
from quorate.protocols.core import NodeId
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.swarm import Slowness
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND, Schedule
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.loop import Process, SimulatedLoop
from quorate.testkit.node_simulator.packets.paths import Paths
from quorate.testkit.node_simulator.packets.streams import PacketStreams
from quorate.testkit.node_simulator.settings import QUIET, RunSettings
from quorate.testkit.node_simulator.streams import SimulatedStreams, resolve
from quorate.testkit.node_simulator.trace import Trace

# The interval at which `run_until` checks its condition.
POLL_NS = 10 * MILLISECOND


class TimeLimitExceeded(AssertionError):
    """The cluster did not reach the expected state in time."""


class SimulatedTiming:
    """A client's clock and timers in virtual time."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop

    def now_ms(self) -> int:
        return self._loop.now_ns // MILLISECOND

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> Cancellable:
        return self._loop.after(delay_ms * MILLISECOND, callback)


class SimulatedCluster:
    """A simulated cluster. Its hosts are named "n1", "n2" and so on, and its clients "c1", "c2" and so on.

    Use the cluster as a context manager, because it temporarily replaces the logging configuration of the process.
    """

    def __init__(self, seed: int, settings: RunSettings | None = None, *, core: MakeCore = make_core, trace: bool = False) -> None:
        self.seed = seed
        self._core = core
        self.settings = settings or RunSettings()
        self.schedule = Schedule(Random(f"{seed}/schedule"))
        # loop.py fills in the remaining abstract methods with stubs that raise NotSimulated.
        self.loop = SimulatedLoop(self.schedule)  # type: ignore[abstract]
        self.trace = Trace(self.schedule, on=trace)
        network = seed, self.loop, self.settings.rule, self.trace.arrives
        self.streams = (
            PacketStreams(*network, self.settings.send_buffer_bytes) if self.settings.packet_level else SimulatedStreams(*network)
        )
        self.loop.streams = self.streams
        self.hosts: dict[NodeId, Host] = {}
        self.clients: dict[str, Client] = {}
        for number in range(1, self.settings.nodes + self.settings.joining + 1):
            host = self.new_host(seed, number)
            self.hosts[host.name] = host

    def new_host(self, seed: int, number: int) -> Host:
        """Returns a machine on this cluster's network, with the same settings and engine as the others."""
        return Host(seed, number, self.settings, self.loop, self.streams, self.trace, self._core)

    def __enter__(self) -> SimulatedCluster:
        self._logging = structlog.get_config()
        structlog.configure(processors=[structlog.contextvars.merge_contextvars, structlog.processors.add_log_level, self.trace.log])
        return self

    def __exit__(self, *exception: object) -> None:
        self.loop.close()
        structlog.configure(**self._logging)

    # Actions for tests and the nemesis

    def start(self) -> None:
        for host in self.hosts.values():
            host.start()

    @property
    def paths(self) -> Paths:
        """The bandwidth limits, firewalls and black holes of the packet-level model."""
        assert isinstance(self.streams, PacketStreams), "these faults need RunSettings(packet_level=True)"
        return self.streams.paths

    def cut(self, pairs: list[Pair]) -> None:
        self.streams.network.cut(pairs)

    def set(self, pairs: list[Pair], rule: Rule) -> None:
        self.streams.network.set(pairs, rule)

    def restore(self, pairs: list[Pair] | None = None) -> None:
        """Restores the initial network conditions (delay, loss and so on) on the given links, or on all links between nodes if `pairs` is
        None.
        """
        self.streams.network.set(self.links() if pairs is None else pairs, self.settings.rule)

    def slow_down(self, slowness: Slowness) -> None:
        """Makes all disks and all links between nodes equally slow. `Slowness()` restores their speed."""
        timeout_ns, rule = self.settings.timing.election_timeout_ms * MILLISECOND, self.settings.rule
        self.set(self.links(), Rule(rule.delay_ns + round(slowness.links * timeout_ns), rule.jitter_ns))
        for host in self.hosts.values():
            host.sync_delay_ns = round(slowness.disks * timeout_ns)

    def links(self) -> list[Pair]:
        return [(one, other) for one in self.hosts for other in self.hosts if one != other]

    def heal(self) -> None:
        """Heals all network and disk faults, resumes paused nodes, and restarts failed nodes."""
        self.slow_down(Slowness())
        for host in self.hosts.values():
            host.has_slow_disk = False
            host.disk.end_stall()
            host.disk.crash_at = None if host.is_up else host.disk.crash_at
            host.resume()
            if host.is_up and (host.disk.faults.fail_sync is not None or self.failure(host)):
                host.crash(power_loss=False)
            if not host.is_up:
                host.start()

    def client(
        self, name: str, *, exactly_once: bool = True, endpoints: Sequence[str] = (), resolve: Resolve = resolve
    ) -> tuple[Client, Process]:
        """Creates a client on its own machine, with lossless links to the nodes. By default, it is given the addresses of all hosts."""
        rng = Random(f"{self.seed}/{name}")
        for host in self.hosts:
            self.streams.network.set([(name, host), (host, name)], QUIET)
        process = self.loop.process(name)
        client = Client(
            endpoints or [host.address for host in self.hosts.values()],
            timing=SimulatedTiming(self.loop),
            rng=rng,
            resolve=resolve,
            timeout=self.settings.timeout_ms / 1000,
            exactly_once=exactly_once,
            credentials=Credentials(),
            make_nonce=lambda: rng.randbytes(NONCE_BYTES),
        )
        self.clients[name] = client
        return client, process

    # Time

    def run[T](self, work: Coroutine[object, object, T]) -> T:
        return self.loop.run_until_complete(work)

    def run_for(self, ns: int) -> None:
        self.run_until(lambda: False, ns)

    def run_until(self, is_over: Callable[[], bool], limit_ns: int, poll_ns: int = POLL_NS) -> bool:
        """Runs until the condition is true or the time limit is reached. Returns whether the condition is true."""

        async def wait() -> bool:
            until = self.loop.now_ns + limit_ns
            while not is_over():
                if self.loop.now_ns >= until:
                    return False
                woken = self.loop.create_future()
                self.loop.after(min(poll_ns, until - self.loop.now_ns), woken.set_result, None)
                await woken
            return True

        return self.run(wait())

    # Cluster state

    @property
    def groups(self) -> tuple[str, ...]:
        return DEFAULT_GROUP, *self.settings.group_names, *(group for group in groups_of_services() if group != ACCESS_GROUP)

    def replicas(self, group: str = DEFAULT_GROUP) -> Iterator[Replica]:
        """Yields the group's replica on each running node."""
        for host in self.hosts.values():
            if host.is_up and host.node is not None and group in host.node.groups:
                yield host.node.groups[group]

    def leader(self, group: str = DEFAULT_GROUP) -> NodeId | None:
        """Returns the leader with the highest term, or None if there is no leader."""
        leading = [replica for replica in self.replicas(group) if not replica.failure and replica.core.leader == replica.node]
        return max(leading, key=lambda replica: replica.core.status.term).node if leading else None

    def failure(self, host: Host) -> str:
        replicas = [replica for group in self.groups for replica in self.replicas(group) if replica.node == host.name]
        return next((replica.failure for replica in replicas if replica.state is ReplicaState.FAILED), "")

    def has_converged(self) -> bool:
        """Returns whether all nodes are running and have applied the same entries in every group."""
        return all(self._has_converged(group) for group in self.groups)

    def _has_converged(self, group: str) -> bool:
        replicas = list(self.replicas(group))
        # A Paxos acceptor keeps the votes of an old ballot beyond the end of the log, until new values replace them.
        ends = {each.core.status.last for each in replicas if each.is_leader or "paxos" not in self.settings.engine}
        return len(replicas) == len(self.hosts) and len(ends) == 1 and ends == {each.applier.index for each in replicas}

    def states(self) -> dict[NodeId, str]:
        """Returns a hash of each node's state, computed from the snapshots of all its groups."""
        images = dict.fromkeys(self.hosts, b"")
        for group in self.groups:
            for replica in self.replicas(group):
                images[replica.node] += b"".join(replica.applier.machine.freeze()())
        return {name: blake2b(image, digest_size=8).hexdigest() for name, image in images.items() if image}


@contextmanager
def quiet_cluster(seed: int, settings: RunSettings | None = None) -> Iterator[SimulatedCluster]:
    """Yields a running cluster that has elected a leader."""
    with SimulatedCluster(seed, settings) as cluster:
        cluster.start()
        if not cluster.run_until(lambda: cluster.leader() is not None, 30 * SECOND):
            raise TimeLimitExceeded("no leader was elected within 30 s")
        yield cluster
