"""The files of a local cluster: cluster.json, and the configuration, data and log of each node.

- `DIR/cluster.json` holds the names, ports, settings and process IDs of the nodes.
- `DIR/lock` is locked while cluster.json is being changed.
- `DIR/up.lock` is locked while `quorate up` runs in the foreground.
- `DIR/certificates/` holds the CA and the certificates of the nodes and of the user `admin`, if the cluster uses TLS.
- `DIR/proxy/` holds proxy.toml and proxy.log, if the cluster has a fault proxy. proxy.toml is generated on every start.
- `DIR/n1/node.toml` is the configuration of node n1. It is generated from cluster.json on every start.
- `DIR/n1/data/` is the node's data directory.
- `DIR/n1/node.log` is the node's log, as JSON lines. It is kept across restarts.
"""

import contextlib
import json
import os
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from quorate.cluster.local.ports import free_ports
from quorate.cluster.local.process import Identity, is_paused, is_running, process_of
from quorate.cluster.security.file_modes import DIRECTORY_MODE, FILE_MODE, make_private
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets.records import LocalError, Process
from quorate.inputs.files import exists
from quorate.inputs.values import merged
from quorate.platforms import lock_file

FORMAT = 1
SERVICES_WITH_PORTS = ("etcd", "dtm")
NODES_MAX = 15
"""The maximum number of nodes in a local cluster. More nodes would make a cluster slower but no safer. A typical cluster has an odd number
of nodes, up to seven.
"""
ADMINISTRATOR = "admin"
"""The user name with which CLI commands authenticate to a local cluster that uses TLS."""

type Setting = str | int | float | bool | list[str] | Mapping[str, Setting]
Settings = Mapping[str, Setting]
"""The settings of a node, nested as in its configuration file."""


class NoLocalCluster(LocalError):
    """The directory does not contain a local cluster."""


CLAIM_SUFFIX, PROCESS_SUFFIX = "fault", "process-fault"
"""The suffixes of the files that record an injected fault of a node's data or membership, and of its process."""


@dataclass(slots=True)
class NodeRecord:
    """The entry for one node in `cluster.json`."""

    number: int
    """The node's numeric member ID."""
    peer: str
    """The node's peer address, as `host:port`."""
    client: str
    """The node's client address, as `host:port`."""
    http: str
    """The node's HTTP address, as `host:port`."""
    join: bool = False
    """True if the node is not one of the initial members and waits to be added to the cluster."""
    removed: bool = False
    """True if the node was removed from the cluster. A removed node is started only when it is named explicitly."""
    pid: int = 0
    """The ID of the most recently started process, or 0 if the node was never started."""
    started: str = ""
    """An opaque start time that, together with `pid`, identifies the process even if the process ID is reused."""
    started_at: str = ""
    """The start time for display, in UTC and ISO 8601 format."""
    spawning: bool = False
    """True while the node's process is being started. If the parent process is killed before it records `pid`, this flag tells the next
    reader of `cluster.json` to search for the node's process.
    """
    settings: dict[str, Setting] = field(default_factory=dict)
    """The settings of this node, which override the cluster-wide settings."""

    @property
    def identity(self) -> Identity | None:
        """The process ID and start time of the most recently started process, or `None` if the node was never started."""
        return Identity(self.pid, self.started) if self.pid else None

    @property
    def etcd(self) -> str:
        """The address at which the node serves etcd's v3 API, as `host:port`, or an empty string if it does not serve that API."""
        return self.service_address("etcd")

    def service_address(self, service: str) -> str:
        """Returns the `host:port` address of a service's own port, or an empty string if that port is off.

        :meta private:
        """
        services = self.settings.get("services")
        match services.get(service) if isinstance(services, Mapping) else None:
            case {"listen": str(address)}:
                return address
        return ""

    @property
    def running(self) -> bool:
        """True if the node's process is alive, even if it is paused."""
        return is_running(self.identity)

    @property
    def paused(self) -> bool:
        """True if the node's process is paused by SIGSTOP."""
        identity = self.identity
        return identity is not None and self.running and is_paused(identity.pid)


def process_state(node: NodeRecord) -> Process:
    return Process("paused" if node.paused else "running" if node.running else "down", f"{node.pid}/{node.started}" if node.pid else "")


@dataclass(slots=True)
class ProxyRecord:
    """The entry for the fault proxy in cluster.json."""

    control: str
    """The address of the proxy's HTTP API."""
    ports: dict[str, str]
    """The proxy address of each link. For example, "n1>n2" maps to the address at which n1 reaches n2."""
    pid: int = 0
    started: str = ""
    spawning: bool = False
    """True while the proxy's process is being started and `pid` has not been recorded yet."""

    @property
    def identity(self) -> Identity | None:
        return Identity(self.pid, self.started) if self.pid else None


@dataclass(slots=True)
class ClusterRecord:
    """The contents of cluster.json."""

    cluster: str
    engine: str
    nodes: dict[str, NodeRecord]
    settings: dict[str, Setting] = field(default_factory=dict)
    proxy: ProxyRecord | None = None
    """The fault proxy, or None if the nodes connect to each other directly."""
    format: int = FORMAT

    @property
    def certificates(self) -> Path | None:
        """The certificate directory that `LocalCluster.secure` created, or None if there is none."""
        match self.settings.get("tls"):
            case {"authority": str(authority)} if exists(Path(authority).with_name(f"{ADMINISTRATOR}.pem")):
                return Path(authority).parent
        return None

    @property
    def credentials(self) -> Credentials:
        """The administrator's credentials. If TLS was configured manually, they are read from the environment."""
        tls = self.settings.get("tls")
        if not isinstance(tls, Mapping) or tls.get("mode") == "off":
            return Credentials()
        if self.certificates is None:
            return Credentials.from_environment()
        files = TlsFiles.in_directory(self.certificates, ADMINISTRATOR)
        return Credentials(authority=files.authority, certificate=files.certificate, accepts_plain=tls.get("mode") == "both")

    @property
    def is_proxy_down(self) -> bool:
        return self.proxy is not None and not is_running(self.proxy.identity)

    @property
    def remaining(self) -> dict[str, NodeRecord]:
        """The nodes that have not been removed from the cluster."""
        return {name: node for name, node in self.nodes.items() if not node.removed}


class Directory:
    """The files of one local cluster. Use `changing` to modify cluster.json."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self._up_lock: int | None = None

    @property
    def record_path(self) -> Path:
        return self.path / "cluster.json"

    def node_path(self, name: str) -> Path:
        return self.path / name

    def fault_paths(self, id: str = "*", suffix: str = "*") -> list[Path]:
        """Returns the empty files, named `NODE/ID.VERB.SUFFIX`, with which `quorate chaos` records the faults that it has injected."""
        suffixes = (CLAIM_SUFFIX, PROCESS_SUFFIX) if suffix == "*" else (suffix,)
        return sorted(path for each in suffixes for path in self.path.glob(f"*/{id}.*.{each}"))

    def data_path(self, name: str) -> Path:
        return self.path / name / "data"

    def log_path(self, name: str) -> Path:
        return self.path / name / "node.log"

    def requested_exit_path(self, name: str) -> Path:
        """Returns the file that identifies the node's last process that was killed or stopped on purpose."""
        return self.path / name / "requested-exit"

    def config_path(self, name: str) -> Path:
        return self.path / name / "node.toml"

    @property
    def certificates_path(self) -> Path:
        return self.path / "certificates"

    @property
    def proxy_config_path(self) -> Path:
        return self.path / "proxy" / "proxy.toml"

    def read(self) -> ClusterRecord:
        try:
            values = json.loads(self.record_path.read_text("utf-8"))
        except FileNotFoundError, NotADirectoryError:
            raise NoLocalCluster(f"no local cluster in {self.path}; start one with `quorate up`") from None
        except OSError as error:
            raise LocalError(f"{self.record_path}: {error.strerror}") from None
        except ValueError as error:
            raise LocalError(f"{self.record_path} is corrupt ({error}); run `quorate down --wipe` to remove it and all data") from None
        if values.get("format") != FORMAT:
            raise LocalError(
                f"{self.record_path} has format {values.get('format')!r}, but this version of Quorate supports only format {FORMAT}"
            )
        try:
            nodes = {name: NodeRecord(**node) for name, node in values.pop("nodes").items()}
            proxy = values.pop("proxy", None)
            record = ClusterRecord(nodes=nodes, proxy=ProxyRecord(**proxy) if proxy is not None else None, **values)
        except (KeyError, TypeError, AttributeError) as error:
            raise LocalError(f"{self.record_path} is corrupt ({error}); run `quorate down --wipe` to remove it and all data") from None
        for name, node in record.nodes.items():
            _find_process(node, self.config_path(name))
        if record.proxy is not None:
            _find_process(record.proxy, self.proxy_config_path)
        return record

    def node(self, name: str) -> NodeRecord:
        """Reads the record of one node. Raises LocalError if the name is unknown."""
        nodes = self.read().nodes
        if name not in nodes:
            raise LocalError(f"unknown node {name!r}; the nodes of this cluster are {', '.join(nodes)}")
        return nodes[name]

    def write(self, record: ClusterRecord) -> None:
        partial = self.record_path.with_suffix(".new")
        partial.touch(FILE_MODE)
        partial.write_text(json.dumps(asdict(record), indent=2) + "\n", "utf-8")
        partial.replace(self.record_path)

    def make_private(self, record: ClusterRecord) -> None:
        """Removes the permissions of other users from the cluster's files, which include the nodes' settings and logs."""
        certificates = [self.certificates_path.name] if record.certificates == self.certificates_path else []
        make_private(self.path, {"cluster.json", "lock", "up.lock", "proxy", *certificates, *record.nodes})

    def remove(self) -> None:
        """Removes cluster.json and the lock files, and then the directory if it is empty."""
        for left in (self.record_path, self.lock_path, self.path / "up.lock"):
            left.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self.path.rmdir()

    @contextlib.contextmanager
    def changing(self) -> Iterator[ClusterRecord]:
        """Locks cluster.json and yields its contents for modification. The contents are written back unless the `with` block raises an
        exception.
        """
        with self.locked():
            record = self.read()
            yield record
            self.write(record)

    def record_removed(self, name: str, *, removed: bool) -> None:
        """Records that a node was removed from the cluster or added to it."""
        with self.changing() as record:
            if name in record.nodes:
                record.nodes[name].removed = removed

    @property
    def lock_path(self) -> Path:
        """The path of the lock file. The file exists for as long as the cluster does."""
        return self.path / "lock"

    def create(self, make: Callable[[], ClusterRecord]) -> None:
        """Creates cluster.json with the contents that `make` returns. Raises LocalError if the directory already contains a cluster."""
        if os.path.exists(self.path / "identity.json") and os.path.exists(self.path / "wal"):
            raise LocalError(
                f"{self.path} is the data directory of a node, so choose another directory for the cluster. To move an embedded node's "
                f"data into a cluster, run `quorate up --from {shlex.quote(str(self.path))} --data NEW_DIR`"
            )
        try:
            self.path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        except FileExistsError, NotADirectoryError:
            raise LocalError(f"{self.path} or one of its parents is not a directory; specify a directory with --data") from None
        except OSError as error:
            raise LocalError(f"{error.filename}: {error.strerror}; choose another directory with --data") from None
        with self.locked():
            if exists(self.record_path):
                raise LocalError(
                    f"{self.path} already contains a local cluster; resume it with `quorate up`, or remove it with `quorate down --wipe`"
                )
            self.write(make())

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        try:
            handle = os.open(self.lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        except FileNotFoundError, NotADirectoryError:
            raise NoLocalCluster(f"no local cluster in {self.path}; start one with `quorate up`") from None
        except OSError as error:
            raise LocalError(f"{self.path}: {error.strerror}; choose another directory with --data") from None
        try:
            lock_file(handle, wait=True)
            yield
        finally:
            os.close(handle)

    def acquire_up_lock(self) -> None:
        """Acquires the `quorate up` lock for this directory. The lock is held until `release_up_lock` is called or this process exits."""
        handle = os.open(self.path / "up.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            lock_file(handle, wait=False)
        except BlockingIOError:
            os.close(handle)
            raise LocalError(
                f"another `quorate up` (pid {self.up_lock_holder() or 'unknown'}) is already running the cluster in {self.path}; "
                "inspect it with `quorate status`, stop it with `quorate down`, or choose another directory with --data"
            ) from None
        os.ftruncate(handle, 0)
        os.write(handle, f"{os.getpid()}\n".encode())
        self._up_lock = handle

    def release_up_lock(self) -> None:
        if self._up_lock is not None:
            os.close(self._up_lock)
            self._up_lock = None

    def up_lock_holder(self) -> int:
        """Returns the ID of the process that last acquired the `quorate up` lock, or 0 if no process has acquired it. The ID is meaningful
        only while the lock is held.
        """
        try:
            return int((self.path / "up.lock").read_text("ascii"))
        except OSError, ValueError:
            return 0

    def is_up_lock_held(self) -> bool:
        """Returns whether a foreground `quorate up`, in this or another process, is running this cluster."""
        try:
            handle = os.open(self.path / "up.lock", os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            return False
        try:
            lock_file(handle, wait=False)
        except BlockingIOError:
            return True
        finally:
            os.close(handle)
        return False


def _find_process(record: NodeRecord | ProxyRecord, config: Path) -> None:
    """Searches for a node or proxy process whose pid is missing from cluster.json. The pid is missing if the command that started the
    process was interrupted. If the process is found, its record is updated.
    """
    if record.spawning and (found := process_of(config)) is not None:
        (record.pid, record.started), record.spawning = found, False


def checked_settings(values: Mapping[str, object]) -> dict[str, Setting]:
    """Validates that nested settings contain only plain values. Raises LocalError with the name of an invalid setting."""
    result: dict[str, Setting] = {}
    for name, value in values.items():
        if isinstance(value, Mapping):
            result[name] = checked_settings(value)
        elif isinstance(value, (str, int, float, bool)) or (isinstance(value, list) and all(isinstance(each, str) for each in value)):
            result[name] = value
        else:
            raise LocalError(f"the setting {name!r} must be a string, a list of strings, a number or a boolean, got {value!r:.80}")
    return result


def new_node(number: int, ports: Iterator[int], *, join: bool) -> NodeRecord:
    peer, client, http = (f"127.0.0.1:{next(ports)}" for _ in range(3))
    return NodeRecord(number, peer, client, http, join)


def give_service_port(node: NodeRecord, service: str, port: int) -> None:
    """Makes a node open a service's own port. It is stored as a setting of the node, so older releases can still read cluster.json."""
    node.settings = merged(node.settings, {"services": {service: {"listen": f"127.0.0.1:{port}"}}})


def add_joining_node(record: ClusterRecord, settings: Settings, lock_path: Path) -> str:
    """Adds a node to the record, reserves its ports, and returns its name."""
    if record.proxy is not None:
        raise LocalError(
            "cannot add a node to a cluster that was started with a fault proxy, because the proxy forwards traffic "
            "only between the original nodes"
        )
    if len(record.nodes) >= NODES_MAX:
        raise LocalError(f"cannot add a node: a local cluster can have at most {NODES_MAX} nodes")
    number = max(node.number for node in record.nodes.values()) + 1
    name = f"n{number}"
    record.nodes[name] = new_node(number, iter(free_ports(3, lock_path)), join=True)
    record.nodes[name].settings = dict(settings)
    for service in SERVICES_WITH_PORTS:
        if any(node.service_address(service) for node in record.nodes.values()) and not record.nodes[name].service_address(service):
            give_service_port(record.nodes[name], service, *free_ports(1, lock_path))
    return name


def node_settings(record: ClusterRecord, name: str, data: Path) -> Settings:
    """Returns the complete configuration of one node."""
    node = record.nodes[name]
    initial_members: Settings = {
        other: {"number": each.number, "peer": each.peer, "client": each.client} for other, each in record.nodes.items() if not each.join
    }
    base: Settings = {
        "cluster": record.cluster,
        "node": name,
        "data": str(data),
        "engine": record.engine,
        "join": node.join,
        "peer": {"listen": node.peer},
        "client": {"listen": node.client},
        "http": {"listen": node.http},
        "logging": {"format": "json"},
        "members": initial_members,
    }
    if record.proxy is not None:
        routes = {other: record.proxy.ports[f"{name}>{other}"] for other in record.nodes if other != name}
        base = {**base, "routes": routes, "faults": {"proxy": record.proxy.control}}
    if record.certificates is not None:
        files = TlsFiles.in_directory(record.certificates, name)
        base = {**base, "tls": {"certificate": str(files.certificate), "key": str(files.key)}}
    return merged(merged(base, record.settings), node.settings)


def remove_atomically(folder: Path) -> None:
    """Removes a directory atomically, even if this process is killed during the removal. A partly deleted data directory would
    be corrupt.
    """
    leaving = folder.with_name(f"{folder.name}.leaving")
    shutil.rmtree(leaving, ignore_errors=True)
    if exists(folder):
        folder.rename(leaving)
        shutil.rmtree(leaving, ignore_errors=True)
