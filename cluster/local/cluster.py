"""Defines `LocalCluster`, which starts, stops, kills, pauses and monitors nodes that run as real processes on this machine.

Attached nodes (the default) exit when this process exits, for any reason. Detached nodes (`quorate up --detach`) keep running and can be
found again through cluster.json. The files are handled in `directory`, and the processes in `nodes` and `proxy`.
"""

import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from signal import Signals
from types import TracebackType

from quorate.cluster.local.directory import (
    ADMINISTRATOR,
    NODES_MAX,
    ClusterRecord,
    Directory,
    Settings,
    add_joining_node,
    give_service_port,
    new_node,
    process_state,
    remove_atomically,
)
from quorate.cluster.local.nodes import NodeProcesses
from quorate.cluster.local.ports import free_ports
from quorate.cluster.local.process import send
from quorate.cluster.local.proxy import CLIENT, LocalProxy, new_proxy, ports_needed
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets.logs import follow, tail
from quorate.cluster.targets.records import Capability, LocalError, Process
from quorate.cluster.targets.target import STOP_S, Target
from quorate.forks import call_in_forked_child
from quorate.inputs.files import expand_path
from quorate.inputs.values import merged
from quorate.platforms import require_node_support
lazy from quorate.cluster.security.tls import authority

REMEDIES = {
    Capability.PROXY: "start a cluster in another directory with `quorate up --proxy --data DIR`",
    Capability.DEVICES: "stop the cluster with `quorate down` and start it with `quorate up --faults`",
    Capability.ETCD: "stop the cluster with `quorate down` and start it with `quorate up --etcd`",
}


class LocalCluster(Target):
    """A cluster of real node processes on this machine, with all of its files in one directory.

    Use `create` or `open` to get an instance. The nodes are named `n1`, `n2` and so on. Methods that take `*names` apply to all nodes if no
    name is given, except that nodes that were removed from the cluster are started only when they are named. An unknown name raises
    `LocalError`. All methods block.

    Exiting a `with` block kills every node. The directory, including the logs, is kept unless you call `destroy`.

    Args:
        directory: The cluster's directory.
        attached: Whether the nodes exit when this process exits. Detached nodes keep running.
        command: A function that returns the command line for a node, given the path of its configuration file. By default, nodes run
            `quorate node` with the current Python interpreter.

    Example:
        ```python
        with LocalCluster.create(tmp_path, settings={"timing": {"lease_ms": 200}}) as cluster:
            cluster.start()
            cluster.wait_ready()
            old_leader = cluster.wait_leader()
            cluster.kill(old_leader)
            cluster.wait_leader(other_than=old_leader)
        ```
    """

    _remedies = REMEDIES
    _capabilities = frozenset({Capability.PROCESSES, Capability.FILES, Capability.MEMBERS})

    def __init__(self, directory: Directory, *, attached: bool, command: Callable[[Path], list[str]] | None = None) -> None:
        super().__init__()
        self._directory = directory
        self._processes = NodeProcesses(directory, self.endings, attached=attached, command=command)
        self.proxy = LocalProxy(directory, attached=attached)
        """The handle of the fault proxy process.

        :meta private:
        """
        self._kills_on_exit = True
        call_in_forked_child(self)

    @classmethod
    def create(
        cls,
        directory: Path | str,
        *,
        nodes: int = 3,
        engine: str = "raft",
        settings: Settings | None = None,
        attached: bool = True,
        command: Callable[[Path], list[str]] | None = None,
        proxied: bool = False,
        etcd: bool = False,
    ) -> LocalCluster:
        """Creates the files of a new cluster and reserves its ports. No node is started.

        Args:
            directory: The directory for the cluster's files. It is created if necessary.
            nodes: The number of nodes, from 1 to 15.
            engine: The name of the consensus engine.
            settings: Settings for every node, nested as in the configuration file. An example is `{"timing": {"lease_ms": 200}, "faults":
                {"files": True}}`.
            attached: Whether the nodes exit when this process exits. Detached nodes keep running.
            command: A function that returns the command line for a node, given the path of its configuration file. By default, nodes run
                `quorate node` with the current Python interpreter.
            proxied: Whether all traffic between the nodes goes through a fault proxy.
            etcd: Whether the nodes serve etcd's v3 API. See `enable_etcd`.

        Returns:
            The new cluster.

        Raises:
            LocalError: `nodes` is out of range, or the directory is unusable or already contains a cluster.
            UnsupportedPlatform: The system is Windows, which cannot run a node.
        """
        require_node_support()
        if not 1 <= nodes <= NODES_MAX:
            raise LocalError(f"nodes must be from 1 to {NODES_MAX} for a local cluster, got {nodes}")
        files = Directory(expand_path(directory, marker="cluster.json"))

        def make() -> ClusterRecord:
            ports = iter(free_ports(3 * nodes + (ports_needed(nodes) if proxied else 0), files.lock_path))
            records = {f"n{number}": new_node(number, ports, join=False) for number in range(1, nodes + 1)}
            proxy = new_proxy(tuple(records), ports) if proxied else None
            return ClusterRecord(f"local-{secrets.token_hex(4)}", engine, records, dict(settings or {}), proxy)

        files.create(make)
        cluster = cls(files, attached=attached, command=command)
        if etcd:
            cluster.enable_etcd()
        return cluster

    @classmethod
    def open(cls, directory: Path | str, *, attached: bool = True, command: Callable[[Path], list[str]] | None = None) -> LocalCluster:
        """Opens an existing cluster, whether or not it is running.

        Args:
            directory: The directory that contains `cluster.json`.
            attached: Whether the nodes that this object starts exit when this process exits.
            command: A function that returns the command line for a node. See `create`.

        Returns:
            The cluster.

        Raises:
            NoLocalCluster: The directory does not contain a cluster.
            UnsupportedPlatform: The system is Windows, which cannot run a node.
        """
        require_node_support()
        files = Directory(expand_path(directory, marker="cluster.json"))
        files.read()
        return cls(files, attached=attached, command=command)

    def _on_forked(self) -> None:
        """Detaches from the nodes in a forked child process. The nodes belong to the parent, so they must not be killed when the child
        exits the cluster's `with` block.
        """
        self._kills_on_exit = False
        self.proxy.leave_to_parent()
        self._processes.leave_to_parent()

    # Properties

    @property
    def directory(self) -> Directory:
        """The cluster's directory. Its `path` attribute is the absolute path."""
        return self._directory

    @property
    def record(self) -> ClusterRecord:
        """The current contents of `cluster.json`. Its `nodes` attribute maps each node name to a `NodeRecord`."""
        return self._directory.read()

    @property
    def endpoints(self) -> str:
        """The client addresses of all nodes that have not been removed, in the format that `connect` accepts."""
        return ",".join(node.client for node in self.record.remaining.values())

    @property
    def etcd_endpoints(self) -> list[str]:
        """The `host:port` addresses at which the nodes that have not been removed serve etcd's v3 API. It is empty if none of them does."""
        return [node.etcd for node in self.record.remaining.values() if node.etcd]

    @property
    def dtm_urls(self) -> list[str]:
        """The URLs that dtm's SDKs take, one for each node that serves dtm's protocol and has not been removed."""
        scheme = "https" if self.credentials.authority else "http"
        return [f"{scheme}://{address}/api/dtmsvr" for node in self.record.remaining.values() if (address := node.service_address("dtm"))]

    @property
    def credentials(self) -> Credentials:
        """The administrator's credentials, to pass to `connect`. They are empty if the cluster does not use TLS."""
        return self.record.credentials

    @property
    def description(self) -> str:
        return f"the local cluster in {self._directory.path}"

    @property
    def options(self) -> tuple[str, ...]:
        return "--data", str(self._directory.path)

    @property
    def engine(self) -> str:
        return self.record.engine

    @property
    def addresses(self) -> Mapping[str, str]:
        return {name: node.client for name, node in self.record.nodes.items()}

    @property
    def etcd_addresses(self) -> Mapping[str, str]:
        return {name: node.etcd for name, node in self.record.nodes.items() if node.etcd}

    @property
    def proxy_address(self) -> str:
        proxy = self.record.proxy
        return proxy.control if proxy is not None else ""

    @property
    def proxied_addresses(self) -> Mapping[str, str]:
        proxy = self.record.proxy
        return {name: proxy.ports[f"{CLIENT}>{name}"] for name in self.names} if proxy is not None else {}

    @property
    def is_proxy_down(self) -> bool:
        return self.record.is_proxy_down

    @property
    def pids(self) -> Mapping[str, int]:
        return {name: self.pid(name) for name in self.names} | {"proxy": self.proxy.pid}

    def setting(self, name: str) -> str:
        value: object = self.record.settings
        for part in name.split("."):
            value = value.get(part, "") if isinstance(value, Mapping) else ""
        return str(value).lower()

    def process(self, name: str) -> Process:
        return process_state(self._directory.node(name))

    def _announce_exit(self, name: str, identity: str) -> None:
        with suppress(OSError):  # A node must be stoppable even if its disk is full.
            self._directory.requested_exit_path(name).write_bytes(identity.encode())

    def _was_exit_requested(self, name: str, identity: str) -> bool:
        try:
            return self._directory.requested_exit_path(name).read_bytes() == identity.encode()
        except OSError:
            return False

    def log_lines(self, name: str, count: int) -> list[str]:
        return tail(self.log_path(name), count)

    def follow_logs(self, names: Sequence[str]) -> Iterator[tuple[str, str]]:
        return follow({name: self.log_path(name) for name in names})

    def http_address(self, name: str) -> str:
        """Returns the HTTP address of the node `name`, as `host:port`."""
        return self._directory.node(name).http

    def etcd_address(self, name: str) -> str:
        """Returns the address at which the node `name` serves etcd's v3 API, as `host:port`.

        Raises:
            LocalError: The node does not serve etcd's API.
        """
        if not (address := self._directory.node(name).etcd):
            raise LocalError(f"{name} does not serve etcd's API; create the cluster with etcd=True, or call enable_etcd()")
        return address

    def data_path(self, name: str) -> Path:
        """Returns the path of the data directory of the node `name`."""
        return self._directory.data_path(name)

    def log_path(self, name: str) -> Path:
        """Returns the path of the log file of the node `name`."""
        return self._directory.log_path(name)

    def pid(self, name: str) -> int:
        """Returns the process ID of the node `name`, or 0 if the node is not running."""
        node = self._directory.node(name)
        return node.pid if node.running else 0

    def exit_code(self, name: str) -> int | None:
        """Returns the exit code of the node `name`, or `None` if the node is still running or was not started by this object.

        A negative value `-N` means that the process was killed by signal N.
        """
        return self._processes.exit_code(name)

    # Operations

    def configure(self, name: str, settings: Settings) -> None:
        """Changes the settings of one node. The change takes effect the next time the node starts.

        Args:
            name: The name of the node.
            settings: The settings to merge in, nested as in the configuration file. They override the cluster-wide settings.
        """
        self._directory.node(name)
        with self._directory.changing() as record:
            node = record.nodes[name]
            node.settings = merged(node.settings, settings)

    def configure_all(self, settings: Settings) -> None:
        """Changes the cluster-wide settings. The change takes effect the next time each node starts.

        Args:
            settings: The settings to merge in, nested as in the configuration file.
        """
        with self._directory.changing() as record:
            record.settings = merged(record.settings, settings)

    def secure(self) -> None:
        """Enables TLS and access control, which take effect the next time each node starts.

        This method creates certificates for the nodes and for the user `admin`. Use `credentials` to connect as that user.
        """
        if self.record.certificates is None:
            _make_certificates(self._directory.certificates_path, self.names, [ADMINISTRATOR])
        authority = TlsFiles.in_directory(self._directory.certificates_path, ADMINISTRATOR).authority
        access: Settings = {"mode": "required", "administrators": [ADMINISTRATOR]}
        self.configure_all({"tls": {"mode": "required", "authority": str(authority)}, "access": access})

    def enable_etcd(self) -> None:
        """Makes every node serve etcd's v3 API, which takes effect the next time each node starts. The nodes need the `etcd` extra.

        Each node, including any that is added later, gets a loopback port that it keeps. See `etcd_endpoints`. The other settings of
        `services.etcd` are given like any setting, for example as `{"services": {"etcd": {"group": "kubernetes"}}}`.
        """
        self._open_ports("etcd")

    def enable_dtm(self) -> None:
        """Makes every node serve dtm's HTTP protocol, which takes effect the next time each node starts. See `dtm_urls`."""
        self._open_ports("dtm")

    def _open_ports(self, service: str) -> None:
        with self._directory.changing() as record:
            nodes = [node for node in record.nodes.values() if not node.service_address(service)]
            for node, port in zip(nodes, free_ports(len(nodes), self._directory.lock_path)):
                give_service_port(node, service, port)

    def add_node(self, settings: Settings | None = None) -> str:
        """Defines an additional node without starting it. Once started, the node waits to be added with `quorate member add`.

        Args:
            settings: Settings for the new node, which override the cluster-wide settings.

        Returns:
            The name of the new node.

        Raises:
            LocalError: The cluster already has 15 nodes, or it uses a fault proxy.
        """
        with self._directory.changing() as record:
            name = add_joining_node(record, settings or {}, self._directory.lock_path)
            if record.certificates is not None:
                _make_certificates(record.certificates, [name], [])
        return name

    def start(self, *names: str, environment: Mapping[str, str] | None = None) -> tuple[str, ...]:
        """Starts the nodes that are not running. It does not wait for them to become ready.

        Args:
            *names: The nodes to start. Defaults to all nodes that have not been removed.
            environment: Additional environment variables for the nodes.

        Returns:
            The names of the nodes that were started.
        """
        with self._directory.changing() as record:
            self.proxy.start(record)
            return self._processes.start(record, self._to_start(names), environment or {})

    def stop(self, *names: str, timeout_s: float = STOP_S) -> None:
        """Stops nodes gracefully with SIGTERM and waits for them to exit. A paused node is resumed so that it can shut down.

        Args:
            *names: The nodes to stop. Defaults to all nodes and the fault proxy.
            timeout_s: The time in seconds after which any remaining nodes are killed.
        """
        self._processes.stop(self._chosen(names), timeout_s)
        if not names:
            self.proxy.stop()

    def kill(self, *names: str) -> None:
        """Kills nodes with SIGKILL and waits for them to exit.

        Args:
            *names: The nodes to kill. Defaults to all nodes.

        Raises:
            LocalError: A process did not exit within 5 seconds.
        """
        self._processes.kill(self._chosen(names))

    def signal(self, name: str, number: Signals) -> None:
        """Sends a signal to a node.

        Args:
            name: The name of the node.
            number: The signal to send.

        Raises:
            LocalError: The node is not running.
        """
        if not send(self._directory.node(name).identity, number):
            raise LocalError(f"{name} is not running; start it with `quorate start {name}`")

    def pause(self, name: str) -> None:
        """Pauses a node with SIGSTOP and waits until the signal has taken effect. The node's connections stay open.

        Args:
            name: The name of the node.

        Raises:
            LocalError: The node is not running.
        """
        super().pause(name)
        self._processes.wait_paused(name)

    def wipe(self, name: str) -> None:
        """Deletes the data directory of a stopped node.

        Args:
            name: The name of the node.

        Raises:
            LocalError: The node is running.
        """
        if self._directory.node(name).running:
            raise LocalError(f"{name} is running; stop it first with `quorate kill {name}`")
        remove_atomically(self.data_path(name))

    def destroy(self) -> None:
        """Kills all processes and removes the cluster's files. Other files in the directory are kept."""
        self.kill()
        self.proxy.destroy()
        for name in self.names:
            shutil.rmtree(self._directory.node_path(name), ignore_errors=True)
        if self.record.certificates == self._directory.certificates_path:
            shutil.rmtree(self._directory.certificates_path, ignore_errors=True)
        self._directory.remove()

    def _to_start(self, names: tuple[str, ...]) -> tuple[str, ...]:
        return self._chosen(names) if names else tuple(self.record.remaining)

    def _expected_running(self) -> tuple[str, ...]:
        return tuple(name for name in self.record.remaining if name in self._processes.expected_running or self.is_running(name))

    def _unready_reason(self, name: str) -> str:
        return self.proxy.end_reason or super()._unready_reason(name)

    def _termination(self, name: str) -> str:
        code = self.exit_code(name)
        return "" if code is None else f"terminated with {_exit_reason(code)}"

    def _log_name(self, name: str) -> str:
        return f"the log of {name} ({self.log_path(name)})"

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._kills_on_exit and self._directory.record_path.exists():
            self.kill()
            self.proxy.stop()


def _make_certificates(directory: Path, nodes: Iterable[str], users: list[str]) -> None:
    authority.create(directory, nodes=dict.fromkeys(nodes, ("127.0.0.1", "localhost")), users=users)


def _exit_reason(code: int) -> str:
    return f"signal {Signals(-code).name}" if code < 0 else f"exit code {code}"
