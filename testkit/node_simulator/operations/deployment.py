"""A simulated cluster as its operator knows it: the members, the faults that are in effect, and the writes that each disk must hold."""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from itertools import combinations

from quorate.cluster.backup.taking import take
from quorate.cluster.overview.view import NodeView, View
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.tcp import Resolve
from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.operations.files import contents, disk_with, value_of
from quorate.testkit.node_simulator.streams import resolve

LIMIT_S = 20
"""The time within which a cluster must do what it owes. It covers TCP timeouts, the redial backoff and a failed snapshot transfer."""
MARKS_SAVED_NS = 3 * SECOND // 2
"""The time after which the high-water marks of a write are on all disks. A loss within it is outside the fault model."""
PREFIX = "write/"

LAST_COPY = "no last copy of an acknowledged write is deleted"
SERVICE = "the cluster serves whenever an intact majority is connected"
RECOVERY = "recover succeeds if no intact majority is left"
TOLERANCE = "the stated fault tolerance is real"
ONE_CLUSTER = "an accident creates no second cluster"
SAME_CLUSTER = "a client stays with its cluster"
NO_ERROR = "no exception escapes, and no intact node exits"


class Violation(Exception):
    """A rule is broken. The message names the rule and the evidence."""

    def __init__(self, rule: str, evidence: str) -> None:
        super().__init__(f"{rule}: {evidence}")


@dataclass(frozen=True, slots=True)
class Copy:
    """A copy of a data directory, and the writes that it must hold."""

    files: dict[str, bytes]
    held: frozenset[int]


@dataclass(slots=True, eq=False)
class Machine:
    """The machine of one member."""

    host: Host
    held: frozenset[int] = frozenset()
    """The writes that `recover` must be able to read from this disk."""
    damaged: frozenset[int] = frozenset()
    """The writes at and after a damaged place in the log. `recover` must either rescue them or report a loss."""
    is_intact: bool = True
    """False from the moment that the disk is damaged or reverted until the node serves again."""
    copies: list[Copy] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.host.name

    @property
    def is_usable(self) -> bool:
        return self.is_intact and self.host.is_up and not self.host.disk.is_stalled

    @property
    def is_ready(self) -> bool:
        return self.host.node is not None and self.host.node.is_serving

    def copy(self) -> Copy:
        return Copy(contents(self.host.disk.durable), self.held)

    def install(self, copy: Copy) -> None:
        self.host.disk.restore(disk_with(copy.files))
        self.held = copy.held

    def start(self) -> None:
        if not self.host.is_up:
            self.host.failure = ""
            self.host.start()


def names(machines: Iterable[Machine]) -> str:
    return ", ".join(sorted(machine.name for machine in machines))


class Deployment:
    """The cluster under test, with one client that writes numbered keys."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.members = [Machine(host) for host in cluster.hosts.values() if not host.config.join]
        self.unused = [Machine(host) for host in cluster.hosts.values() if host.config.join]
        self.acknowledged: set[int] = set()
        """The acknowledged writes, except those that the operator has destroyed or given up."""
        self.write_count = 0
        self.revision = 0
        self.story: list[str] = []
        self.client, self._process = cluster.client("c1")

    def tell(self, what: str) -> None:
        self.story.append(f"{self.cluster.loop.now_ns / SECOND:7.1f} s  {what}")
        self.cluster.trace.record("--", what)

    # Requests

    def reconnect(self, endpoints: Sequence[str] = (), resolve: Resolve = resolve) -> None:
        """Replaces the client, as an application must after all addresses have changed."""
        self._process.kill()
        self.cluster.streams.died(self._process, power_loss=False)
        self.client, self._process = self.cluster.client(f"c{len(self.cluster.clients) + 1}", endpoints=endpoints, resolve=resolve)

    def request[T](
        self, what: str, call: Callable[[], Coroutine[object, object, T]], *, rule: str = SERVICE, limit_s: float = LIMIT_S
    ) -> T:
        """Repeats a request until it succeeds. Raises a violation of `rule` if it has not succeeded in time."""
        deadline_ns = self.cluster.loop.now_ns + limit_s * SECOND
        while True:
            task = self._process.spawn(call())
            self.wait(f"the end of {what}", task.done, rule=rule)
            try:
                return task.result()
            except QuorateError as error:
                if self.cluster.loop.now_ns >= deadline_ns:
                    raise Violation(rule, f"{what} still fails after {limit_s:g} s: {error}") from None
            self.cluster.run_for(SECOND // 4)

    def backup(self) -> bytes:
        async def back_up() -> bytes:
            file = BytesIO()

            async def write(data: bytes) -> None:
                file.write(data)

            await take(self.client, write, node=None, taken_unix_ms=self.members[0].host.unix_ms(), timeout=5)
            return file.getvalue()

        return self.request("a backup", back_up)

    def wait(self, what: str, is_done: Callable[[], bool], *, rule: str = SERVICE) -> None:
        if not self.cluster.run_until(is_done, LIMIT_S * SECOND):
            raise Violation(rule, f"waited {LIMIT_S} s for {what}")

    def write(self, *, rule: str = SERVICE, limit_s: float = LIMIT_S) -> int:
        """Writes the next key, and returns its number."""
        number = self.write_count = self.write_count + 1
        result = self.request("a write", lambda: self.client.put(f"{PREFIX}{number}", value_of(number)), rule=rule, limit_s=limit_s)
        if result.revision <= self.revision:
            raise Violation(rule, f"write {number} got revision {result.revision}, although revision {self.revision} had been issued")
        self.revision = result.revision
        self.acknowledged.add(number)
        return number

    def await_members(self, machines: list[Machine], *, rule: str = SERVICE) -> None:
        """Waits until these machines are ready and have all acknowledged writes on their disks."""
        nodes = [machine.host.node for machine in self.members]
        commit = max((node.replica(DEFAULT_GROUP).core.status.commit for node in nodes if node and DEFAULT_GROUP in node.groups), default=0)

        def is_current(machine: Machine) -> bool:
            if machine.host.node is None or not machine.is_ready:
                return False
            status = machine.host.node.replica(DEFAULT_GROUP).core.status
            return min(status.commit, status.durable) >= commit

        self.wait(f"{names(machines)} to be ready", lambda: all(map(is_current, machines)), rule=rule)
        for machine in machines:
            machine.is_intact, machine.held, machine.damaged = True, frozenset(self.acknowledged), frozenset()

    # Machines and links

    def stop(self, machines: list[Machine]) -> None:
        """Stops nodes as systemd does: with SIGTERM, and with SIGKILL if that is not enough."""
        for machine in machines:
            machine.host.stop()
        self.cluster.run_until(lambda: not any(machine.host.is_up for machine in machines), 5 * SECOND)
        for machine in machines:
            machine.host.crash(power_loss=False)

    def heal(self) -> None:
        self.cluster.restore()
        for machine in self.members:
            machine.host.disk.end_stall()
            machine.start()

    def are_connected(self, machines: Iterable[Machine]) -> bool:
        return not any(self.cluster.streams.network.is_cut(one.name, other.name) for one, other in combinations(machines, 2))

    @property
    def majority_count(self) -> int:
        return len(self.members) // 2 + 1

    def has_quorum(self, without: Iterable[Machine] = ()) -> bool:
        """Returns True if a majority of the members is intact, running and connected."""
        usable = [machine for machine in self.members if machine.is_usable and machine not in without]
        return any(map(self.are_connected, combinations(usable, self.majority_count)))

    @property
    def is_healthy(self) -> bool:
        return all(machine.is_usable for machine in self.members) and self.are_connected(self.members)

    def view(self) -> View:
        """Returns what `quorate status` would find."""
        return View([self._view_of(machine.host) for machine in self.members], is_local=False)

    def _view_of(self, host: Host) -> NodeView:
        async def query() -> NodeView:
            try:
                return NodeView(host.name, host.address, await self.client.status(host.address, timeout=1))
            except QuorateError:
                return NodeView(host.name, host.address, None, "no answer")

        return self.request("a status request", query) if host.is_up else NodeView(host.name, host.address, None, "down")
