"""The files of a local cluster: cluster.json, and per node its configuration, its data and its log.

DIR/cluster.json     names, ports, settings and process ids
DIR/lock             held for the moment of a change to cluster.json
DIR/up.lock          held by a `quorate up` in the foreground
DIR/certificates/    with TLS: the authority, and the certificates of the nodes and of the user admin
DIR/proxy/           of the fault proxy, if there is one: proxy.toml, generated at each start, and proxy.log
DIR/n1/node.toml     generated at each start from cluster.json
DIR/n1/data/         what the node keeps
DIR/n1/node.log      JSON lines, over restarts
"""

import contextlib
import fcntl
import json
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from quorate.cluster.local.process import Identity, is_paused, is_running, process_of
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.credentials import Credentials
from quorate.errors import QuorateError
from quorate.inputs.values import merged

FORMAT = 1
NODES_MAX = 15
"""More would not make a cluster safer, only slower; odd numbers up to seven are usual."""
ADMINISTRATOR = "admin"
"""The user that commands are, in a cluster with TLS."""

Setting = str | int | float | bool | list[str] | Mapping[str, "Setting"]
Settings = Mapping[str, Setting]
"""Settings of a node, nested as in its configuration file."""


class LocalError(QuorateError):
    """The local cluster cannot do this now."""


class NotReady(LocalError):
    """A node ended, or did not become ready in time. Those that run were left running."""


class NoLocalCluster(LocalError):
    """There is no local cluster in that directory."""


@dataclass(slots=True)
class NodeRecord:
    """One node as cluster.json knows it."""

    number: int
    peer: str
    client: str
    http: str
    join: bool = False
    """Not one of the founding members: it waits to be added."""
    removed: bool = False
    """It was taken out of the cluster: it starts only where it is named."""
    pid: int = 0
    started: str = ""
    """With the pid, which process it was (see process.Identity)."""
    started_at: str = ""
    """For display: UTC, ISO 8601."""
    spawning: bool = False
    """Set right before the process is started. If the starter is killed before it writes the pid, the process is searched for."""
    settings: dict[str, Setting] = field(default_factory=dict)
    """Of this node alone, over those of the cluster."""

    @property
    def identity(self) -> Identity | None:
        return Identity(self.pid, self.started) if self.pid else None

    @property
    def running(self) -> bool:
        return is_running(self.identity)

    @property
    def paused(self) -> bool:
        identity = self.identity
        return identity is not None and self.running and is_paused(identity)


@dataclass(slots=True)
class ProxyRecord:
    """The fault proxy between all nodes."""

    control: str
    """Of its HTTP API."""
    ports: dict[str, str]
    """By link, "n1>n2": the address at which n1 reaches n2."""
    pid: int = 0
    started: str = ""
    spawning: bool = False
    """As of a node."""

    @property
    def identity(self) -> Identity | None:
        return Identity(self.pid, self.started) if self.pid else None


@dataclass(slots=True)
class ClusterRecord:
    """cluster.json."""

    cluster: str
    engine: str
    nodes: dict[str, NodeRecord]
    settings: dict[str, Setting] = field(default_factory=dict)
    proxy: ProxyRecord | None = None
    """None: the nodes reach one another directly."""
    format: int = FORMAT

    @property
    def certificates(self) -> Path | None:
        """The directory that `LocalCluster.secure` has made, if it has."""
        match self.settings.get("tls"):
            case {"authority": str(authority)} if Path(authority).with_name(f"{ADMINISTRATOR}.pem").exists():
                return Path(authority).parent
        return None

    @property
    def credentials(self) -> Credentials:
        """Of its administrator; those of the environment where TLS was set up by hand."""
        tls = self.settings.get("tls")
        if not isinstance(tls, Mapping) or tls.get("mode") == "off":
            return Credentials()
        if self.certificates is None:
            return Credentials.from_environment()
        files = TlsFiles.in_directory(self.certificates, ADMINISTRATOR)
        return Credentials(authority=files.authority, certificate=files.certificate, accepts_plain=tls.get("mode") == "both")

    @property
    def remaining(self) -> dict[str, NodeRecord]:
        """The nodes that were not taken out of the cluster."""
        return {name: node for name, node in self.nodes.items() if not node.removed}


class Directory:
    """The files of one local cluster. Changes to cluster.json go through `changing`."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self._up_lock: int | None = None

    @property
    def record_path(self) -> Path:
        return self.path / "cluster.json"

    def node_path(self, name: str) -> Path:
        return self.path / name

    def data_path(self, name: str) -> Path:
        return self.path / name / "data"

    def log_path(self, name: str) -> Path:
        return self.path / name / "node.log"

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
        except (FileNotFoundError, NotADirectoryError):
            raise NoLocalCluster(f"no local cluster in {self.path}; start one with `quorate up`") from None
        except OSError as error:
            raise LocalError(f"{self.record_path}: {error.strerror}") from None
        except ValueError as error:
            raise LocalError(f"{self.record_path} is damaged ({error}); `quorate down --wipe` removes it and all data") from None
        if values.get("format") != FORMAT:
            raise LocalError(f"{self.record_path} has format {values.get('format')!r}; this version of quorate knows {FORMAT}")
        try:
            nodes = {name: NodeRecord(**node) for name, node in values.pop("nodes").items()}
            proxy = values.pop("proxy", None)
            record = ClusterRecord(nodes=nodes, proxy=ProxyRecord(**proxy) if proxy is not None else None, **values)
        except (KeyError, TypeError, AttributeError) as error:
            raise LocalError(f"{self.record_path} is damaged ({error}); `quorate down --wipe` removes it and all data") from None
        for name, node in record.nodes.items():
            _find_process(node, self.config_path(name))
        if record.proxy is not None:
            _find_process(record.proxy, self.proxy_config_path)
        return record

    def write(self, record: ClusterRecord) -> None:
        partial = self.record_path.with_suffix(".new")
        partial.write_text(json.dumps(asdict(record), indent=2) + "\n", "utf-8")
        partial.replace(self.record_path)

    def remove(self) -> None:
        """Forget the cluster: the record and the locks, and the directory if nothing else is in it."""
        for left in (self.record_path, self.lock_path, self.path / "up.lock"):
            left.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self.path.rmdir()

    @contextlib.contextmanager
    def changing(self) -> Iterator[ClusterRecord]:
        """The record, under the lock; written back at the end unless an exception was raised."""
        with self._locked():
            record = self.read()
            yield record
            self.write(record)

    def record_removed(self, name: str, *, removed: bool) -> None:
        """That this node was taken out of the cluster, or added to it."""
        with self.changing() as record:
            if name in record.nodes:
                record.nodes[name].removed = removed

    @property
    def lock_path(self) -> Path:
        """It exists as long as the cluster."""
        return self.path / "lock"

    def create(self, make: Callable[[], ClusterRecord]) -> None:
        """Write the record that `make` gives, if there is none yet."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except (FileExistsError, NotADirectoryError):
            raise LocalError(f"{self.path}: a file stands there or on the way; give a directory with --data") from None
        except OSError as error:
            raise LocalError(f"{error.filename}: {error.strerror}; choose another directory with --data") from None
        with self._locked():
            if self.record_path.exists():
                raise LocalError(f"{self.path} already holds a local cluster; `quorate up` resumes it, `quorate down --wipe` removes it")
            self.write(make())

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            handle = os.open(self.lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        except (FileNotFoundError, NotADirectoryError):
            raise NoLocalCluster(f"no local cluster in {self.path}; start one with `quorate up`") from None
        except OSError as error:
            raise LocalError(f"{self.path}: {error.strerror}; choose another directory with --data") from None
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)
            yield
        finally:
            os.close(handle)

    def hold_up(self) -> None:
        """Hold the lock of `quorate up` for this directory until `release_up` or the end of this process."""
        handle = os.open(self.path / "up.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(handle)
            raise LocalError(
                f"another `quorate up` (pid {self.up_holder() or 'unknown'}) already runs the cluster in {self.path}; "
                "look at it with `quorate status`, stop it with `quorate down`, or give a directory of its own with --data"
            ) from None
        os.ftruncate(handle, 0)
        os.write(handle, f"{os.getpid()}\n".encode())
        self._up_lock = handle

    def release_up(self) -> None:
        if self._up_lock is not None:
            os.close(self._up_lock)
            self._up_lock = None

    def up_holder(self) -> int:
        """The pid of the last holder; 0 if there was none. Valid only while the lock is held."""
        try:
            return int((self.path / "up.lock").read_text("ascii"))
        except (OSError, ValueError):
            return 0

    def up_is_held(self) -> bool:
        """Whether a `quorate up` in the foreground, in this process or another, runs this cluster."""
        try:
            handle = os.open(self.path / "up.lock", os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            return False
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(handle)
        return False


def _find_process(one: NodeRecord | ProxyRecord, config: Path) -> None:
    """Find the process of a node or proxy whose start was interrupted."""
    if one.spawning and (found := process_of(config)) is not None:
        (one.pid, one.started), one.spawning = found, False


def checked_settings(values: Mapping[str, object]) -> dict[str, Setting]:
    """Nested settings of plain values; LocalError names a value that is not one."""
    result: dict[str, Setting] = {}
    for name, value in values.items():
        if isinstance(value, Mapping):
            result[name] = checked_settings(value)
        elif isinstance(value, (str, int, float, bool)) or (isinstance(value, list) and all(isinstance(each, str) for each in value)):
            result[name] = value
        else:
            raise LocalError(f"{name}: a setting is a text, a list of texts, a number, true or false, not {value!r:.80}")
    return result


def new_node(number: int, ports: Iterator[int], *, join: bool) -> NodeRecord:
    peer, client, http = (f"127.0.0.1:{next(ports)}" for _ in range(3))
    return NodeRecord(number, peer, client, http, join)


def node_settings(record: ClusterRecord, name: str, data: Path) -> Settings:
    """The whole configuration of one node."""
    node = record.nodes[name]
    founders: Settings = {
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
        "members": founders,
    }
    if record.proxy is not None:
        base = {**base, "routes": {other: record.proxy.ports[f"{name}>{other}"] for other in record.nodes if other != name}}
    if record.certificates is not None:
        files = TlsFiles.in_directory(record.certificates, name)
        base = {**base, "tls": {"certificate": str(files.certificate), "key": str(files.key)}}
    return merged(merged(base, record.settings), node.settings)


def remove_at_once(folder: Path) -> None:
    """Remove a folder atomically, even if this process is killed meanwhile: a partly deleted one is damaged."""
    leaving = folder.with_name(f"{folder.name}.leaving")
    shutil.rmtree(leaving, ignore_errors=True)
    if folder.exists():
        folder.rename(leaving)
        shutil.rmtree(leaving, ignore_errors=True)
