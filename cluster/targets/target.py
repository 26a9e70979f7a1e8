"""Defines `Target`, the interface through which tools observe a live cluster and control its processes.

A caller asks for a capability before it changes anything, so an operation that a target cannot perform is refused as a whole.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from signal import Signals
from typing import ClassVar

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.client.probe import TIMEOUT_S, Silent, call, has_stopped, status
from quorate.cluster.client.status import NodeStatus
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets.exits import ExitMonitor
from quorate.cluster.targets.logs import readable
from quorate.cluster.targets.records import Capability, LocalError, NotReady, Process
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.waits import waiting_for

READY_S = 30.0
"""The default readiness timeout. It is long enough for three Python processes to start and replay their logs on a busy two-core machine."""
STOP_S = 15.0
"""How long a node is given to transfer leadership, flush its log and exit before it is killed."""
POLL_S = 0.05
"""The interval between status requests to nodes that are not ready yet."""
HUNG_S = 10.0
"""A node that does not respond for this long is considered hung, even on a busy machine."""
LOG_TAIL_LINES = 5
"""The number of log lines to include in the error when a node fails to start."""

OPERATOR_ACTION_MARKER = "`quorate member"
"""The text that appears in a node's status when the node is waiting for an operator to run a command."""

REMEDY_DEFAULT = "use a local cluster, which is the default without --compose, --endpoints and --proxy"


class Target(ABC):
    """A live cluster, which has endpoints, optionally a fault proxy, and optionally control of its processes.

    Methods that take `*names` apply to all nodes if no name is given. An unknown name raises `LocalError`, and an operation that the target
    cannot perform raises `BadRequest`. All methods block.
    """

    _capabilities: ClassVar[frozenset[Capability]] = frozenset()
    """The capabilities that every target of the class has."""
    _remedies: ClassVar[Mapping[Capability, str]]

    def __init__(self) -> None:
        self.endings = ExitMonitor(self.log_lines, self._announce_exit, self._was_exit_requested)
        """The monitor that records unexpected node exits for chaos runs.

        :meta private:
        """

    # Description

    @property
    @abstractmethod
    def description(self) -> str:
        """A phrase that names the target, such as `the Compose project shop`."""

    @property
    @abstractmethod
    def options(self) -> tuple[str, ...]:
        """The command-line options that select the target."""

    @property
    @abstractmethod
    def engine(self) -> str:
        """The name of the consensus engine."""

    @property
    @abstractmethod
    def credentials(self) -> Credentials:
        """The credentials to pass to `connect`."""

    @property
    @abstractmethod
    def addresses(self) -> Mapping[str, str]:
        """The client address of each node, keyed by name."""

    @property
    @abstractmethod
    def proxy_address(self) -> str:
        """The address of the fault proxy's control API, or an empty string if there is no proxy."""

    @property
    @abstractmethod
    def proxied_addresses(self) -> Mapping[str, str]:
        """The addresses at which clients reach the nodes through the fault proxy, if they can."""

    @property
    def is_proxy_down(self) -> bool:
        """True if the target has a fault proxy whose process is known not to be running."""
        return False

    @property
    def etcd_addresses(self) -> Mapping[str, str]:
        """The addresses at which the nodes are known to serve etcd's v3 API."""
        return {}

    @property
    def pids(self) -> Mapping[str, int]:
        """The process IDs of the nodes and of the `proxy`, if they run directly on this machine. A stopped process has the ID 0."""
        return {}

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes. Those of a local cluster include any that were removed from the cluster."""
        return tuple(self.addresses)

    @property
    def endpoints(self) -> str:
        """The client addresses of the nodes, in the format that `connect` accepts."""
        return ",".join(self.addresses.values())

    def client_address(self, name: str) -> str:
        """Returns the client address of the node `name`, as `host:port`."""
        self._chosen((name,))
        return self.addresses[name]

    def setting(self, name: str) -> str:
        """Returns a setting such as `log.keep_mib` as lowercase text, or an empty string unless the nodes are known to have it set."""
        return ""

    # Capabilities

    def has(self, capability: Capability) -> bool:
        """Returns whether the target has a capability."""
        match capability:
            case Capability.PROXY:
                return bool(self.proxy_address)
            case Capability.CLIENT_PROXY:
                return len(self.proxied_addresses) == len(self.names)
            case Capability.ETCD:
                return len(self.etcd_addresses) == len(self.names)
            case Capability.DEVICES:
                return not any(map(self._refuses_device_faults, self.names))
        return capability in self._capabilities

    def _refuses_device_faults(self, name: str) -> bool:
        try:
            reply = self.call(name, "fault_status")
        except BadRequest:
            return True
        except Unavailable:
            return False
        return not (isinstance(reply, dict) and reply.get("files"))

    def require(self, capability: Capability, purpose: str) -> None:
        """Raises the result of `refusal` unless the target has a capability."""
        if not self.has(capability):
            raise self.refusal(capability, purpose)

    def refusal(self, capability: Capability, purpose: str) -> BadRequest:
        """Returns the error that says that `purpose`, such as a fault, needs a missing capability, and how to provide it."""
        return BadRequest(f"{purpose} needs {capability.value}, which {self.description} does not provide; {self._remedy(capability)}")

    def _remedy(self, capability: Capability) -> str:
        return self._remedies.get(capability, REMEDY_DEFAULT)

    def reconfiguration(
        self, *, engine: str = "", node_count: int = 0, capabilities: Collection[Capability] = (), settings: Mapping[str, str] = {}
    ) -> str:
        """Returns the shell command that gives the target an engine, a minimum size, capabilities and settings, and keeps everything else.

        The result is an empty string if no command is known to do that.
        """
        return ""

    # Processes

    @abstractmethod
    def process(self, name: str) -> Process:
        """Returns the state of the process of the node `name`."""

    def is_running(self, name: str) -> bool:
        """Returns False if the node `name` is known to have no live process. A paused node counts as running."""
        return not self.has(Capability.PROCESSES) or self.process(name).is_alive

    def check_exits(self) -> None:
        """Records, for a chaos run's verdict, the nodes that have exited unexpectedly since an earlier call saw them running."""
        for name in self.names:
            self.endings.check(name, self.process(name))

    def _announce_exit(self, name: str, identity: str) -> None:
        """Lets the chaos runs of other programs know that a process is about to be ended on purpose."""
        return  # A target whose supervisor records such requests has nothing to do.

    def _was_exit_requested(self, name: str, identity: str) -> bool | None:
        """Returns whether a process that has exited was killed or stopped on purpose, or None if the target cannot know."""
        return None

    def start(self, *names: str) -> tuple[str, ...]:
        """Starts the fault proxy and the nodes if they are down, and returns the names of the started nodes without waiting for them."""
        raise self.refusal(Capability.PROCESSES, "starting a node")

    def stop(self, *names: str, timeout_s: float = STOP_S) -> None:
        """Stops nodes gracefully and waits for them to exit. Any that remain after `timeout_s` seconds are killed."""
        raise self.refusal(Capability.PROCESSES, "stopping a node")

    def kill(self, *names: str) -> None:
        """Kills nodes with SIGKILL and waits for them to exit."""
        raise self.refusal(Capability.PROCESSES, "killing a node")

    def signal(self, name: str, number: Signals) -> None:
        """Sends a signal to a node. Raises `LocalError` if the node is not running."""
        raise self.refusal(Capability.PROCESSES, "sending a signal")

    def pause(self, name: str) -> None:
        """Pauses a node, whose connections stay open. Raises `LocalError` if the node is not running."""
        self.signal(name, Signals["SIGSTOP"])

    def resume(self, name: str) -> None:
        """Resumes a paused node with SIGCONT.

        Args:
            name: The name of the node.

        Raises:
            LocalError: The node is not running.
        """
        self.signal(name, Signals["SIGCONT"])

    def restart(self, *names: str) -> None:
        """Stops nodes gracefully and starts them again. It does not wait for them to become ready.

        Args:
            *names: The nodes to restart. Defaults to all nodes.
        """
        self.stop(*names)
        self.start(*names)

    def ensure_running(self, *names: str, silent_s: float = HUNG_S) -> tuple[str, ...]:
        """Starts stopped nodes, resumes paused nodes, and restarts nodes that are hung or have a failed replica.

        It does not wait for the nodes to become ready.

        Args:
            *names: The nodes to check. Defaults to all nodes that have not been removed.
            silent_s: A node that accepts a connection but does not respond within this many seconds is considered hung.

        Returns:
            The names of the nodes that were started, resumed or restarted.
        """
        chosen = self._to_start(names)
        paused = {name for name in chosen if self.process(name).state == "paused"}
        for name in paused:
            self.resume(name)
        with ThreadPoolExecutor(max_workers=len(chosen)) as pool:
            broken = [name for name, works in zip(chosen, pool.map(lambda name: self._is_healthy(name, silent_s), chosen)) if not works]
        if broken:
            self.stop(*broken)
        started = self.start(*chosen)
        return tuple(name for name in chosen if name in paused or name in started)

    def _is_healthy(self, name: str, silent_s: float) -> bool:
        """Returns False if the node's process must be restarted. A node that is not listening yet counts as healthy, because it might still
        be replaying a long log.
        """
        try:
            return not self.is_running(name) or not has_stopped(self.status(name, timeout_s=silent_s))
        except Silent:
            return False
        except QuorateError:
            return True

    def _chosen(self, names: tuple[str, ...]) -> tuple[str, ...]:
        known = self.names
        for name in names:
            if name not in known:
                raise LocalError(f"unknown node {name!r}; the nodes of this cluster are {', '.join(known)}")
        return names or known

    def _to_start(self, names: tuple[str, ...]) -> tuple[str, ...]:
        return self._chosen(names)

    # Logs

    def log_lines(self, name: str, count: int) -> list[str]:
        """Returns up to `count` of the last lines of a node's log. There are none if the target cannot see the node's process."""
        return []

    def follow_logs(self, names: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yields the node and the text of each new log line, forever. It yields two empty strings whenever it has caught up."""
        raise self.refusal(Capability.PROCESSES, "following the logs")

    # Status

    def status(self, name: str, *, timeout_s: float = TIMEOUT_S) -> NodeStatus:
        """Returns the status of one node.

        Args:
            name: The name of the node.
            timeout_s: The timeout in seconds.

        Raises:
            Unavailable: The node is unreachable or did not respond in time.
        """
        return status(self.client_address(name), timeout_s=timeout_s, credentials=self.credentials)

    def call(self, name: str, method: str, *params: object, timeout_s: float = TIMEOUT_S) -> object:
        """Calls an RPC method on a node's client port.

        Args:
            name: The name of the node.
            method: The name of the method.
            *params: The parameters, which must be serializable with MessagePack.
            timeout_s: The timeout in seconds.

        Returns:
            The result of the method.

        Raises:
            Unavailable: The node is unreachable or did not respond in time.
        """
        return call(self.client_address(name), method, *params, timeout_s=timeout_s, credentials=self.credentials)

    def statuses(self, *, timeout_s: float = TIMEOUT_S) -> dict[str, NodeStatus | None]:
        """Queries the status of all nodes concurrently.

        Args:
            timeout_s: The timeout in seconds.

        Returns:
            The status of each node, keyed by name. The value is `None` if the node did not respond.
        """
        nodes = self.addresses

        def ask(name: str) -> NodeStatus | None:
            if not self.is_running(name):
                return None
            try:
                return status(nodes[name], timeout_s=timeout_s, credentials=self.credentials)
            except QuorateError:
                return None

        with ThreadPoolExecutor(max_workers=len(nodes)) as asking:
            return dict(zip(nodes, asking.map(ask, nodes)))

    def leader(self) -> str | None:
        """Returns the name of the default group's leader, or `None` if there is none.

        If several nodes claim to be the leader, the one with the highest term is returned.
        """
        leading = [
            (group.term, name)
            for name, reply in self.statuses().items()
            if reply is not None and (group := reply.groups.get(DEFAULT_GROUP)) is not None and group.role == "leader"
        ]
        return max(leading)[1] if leading else None

    def wait_leader(self, *, other_than: str = "", timeout_s: float = READY_S) -> str:
        """Waits until the default group has a leader.

        Args:
            other_than: The name of a node that does not count as the leader. Use it to wait for a failover.
            timeout_s: The timeout in seconds.

        Returns:
            The name of the leader.

        Raises:
            NotReady: No suitable leader was elected before the timeout.
        """
        found: str | None = None

        def has_leader() -> bool:
            nonlocal found
            found = self.leader()
            return found is not None and found != other_than

        with waiting_for(f"a leader of {self.description}"):
            self._wait(has_leader, "has no leader", self.names, timeout_s)
        assert found is not None
        return found

    def wait_ready(self, *names: str, timeout_s: float = READY_S) -> None:
        """Waits until the nodes know a leader and have caught up with it.

        Args:
            *names: The nodes to wait for. Defaults to all nodes that are running, or that this object has started and not stopped.
            timeout_s: The timeout for each node, in seconds.

        Raises:
            NotReady: A node exited or did not become ready in time. The message includes the reason or the end of the node's log.
        """
        for name in names or self._expected_running():
            with waiting_for(f"{name} to become ready"):
                self._wait(partial(self._is_ready, name), "is not ready", (name,), timeout_s)

    def _is_ready(self, name: str) -> bool:
        try:
            return self.status(name).ready
        except QuorateError:
            return False

    def _unready_reason(self, name: str) -> str:
        """Returns the best available explanation of why a node is not ready."""
        try:
            return self.status(name).ready_detail or "the node has only just become ready"
        except QuorateError as error:
            return f"{error.message}; {self._log_tail(name)}"

    def _wait(self, condition: Callable[[], bool], what: str, names: tuple[str, ...], timeout_s: float) -> None:
        deadline = monotonic() + timeout_s
        while not condition():
            if len(names) == 1 and (termination := self._termination(names[0])):
                raise NotReady(f"{names[0]} {termination}; {self._log_tail(names[0])}")
            if monotonic() >= deadline:
                if len(names) == 1:
                    raise NotReady(f"{names[0]} {what} after {timeout_s:g} s: {self._unready_reason(names[0])}")
                raise NotReady(
                    f"the cluster {what} after {timeout_s:g} s: " + "; ".join(f"{name}: {self._unready_reason(name)}" for name in names)
                )
            sleep_blocking(POLL_S)

    def _expected_running(self) -> tuple[str, ...]:
        return tuple(filter(self.is_running, self.names))

    def _termination(self, name: str) -> str:
        """Describes how a node's process ended, or returns an empty string if it is worth waiting for the node."""
        return "" if self.is_running(name) else "is not running"

    def _log_name(self, name: str) -> str:
        return f"the log of {name}"

    def _log_tail(self, name: str) -> str:
        if not self.has(Capability.PROCESSES):
            return f"see {self._log_name(name)}"
        return f"last lines of {self._log_name(name)}:\n" + "\n".join(readable(name, line) for line in self.log_lines(name, LOG_TAIL_LINES))
