"""The fault proxy of a local cluster. The proxy is a single process that relays all traffic between the nodes. It starts before the nodes
and stops after them.

Each node is configured with one route per peer. A route is a proxy port that is used only by that node to reach that peer. Only the proxy
and the dashboard connect to the nodes' real peer addresses.
"""

import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from itertools import permutations

import tomli_w

from quorate.clock import monotonic
from quorate.cluster.local.directory import ClusterRecord, Directory, ProxyRecord, Settings
from quorate.cluster.local.process import identity_of, is_running, leave_to_parent, reap, send, spawn, wait_for_exit
from quorate.cluster.security.tls.credentials import VARIABLES
from quorate.cluster.targets.logs import tail

STOP_S = 5.0
"""The time to wait for the proxy to exit. It is short, because the proxy has nothing to flush."""
CLIENT = "client"


def ports_needed(nodes: int) -> int:
    """Returns the number of proxy ports: one per ordered pair of nodes, one for each node's clients, and one for the control API."""
    return nodes * (nodes - 1) + nodes + 1


def new_proxy(names: Sequence[str], ports: Iterator[int]) -> ProxyRecord:
    pairs = [*permutations(names, 2), *((CLIENT, name) for name in names)]
    links = {f"{source}>{destination}": f"127.0.0.1:{next(ports)}" for source, destination in pairs}
    return ProxyRecord(f"127.0.0.1:{next(ports)}", links)


def proxy_settings(record: ClusterRecord) -> Settings:
    """Returns the complete configuration of the proxy."""
    assert record.proxy is not None, record
    nodes: Settings = {name: {"peer": node.peer, "client": node.client} for name, node in record.nodes.items()}
    tls: Settings = {} if record.certificates is None else {"certificates": str(record.certificates)}
    return {"control": record.proxy.control, **tls, "nodes": nodes, "links": record.proxy.ports}


class LocalProxy:
    def __init__(self, directory: Directory, *, attached: bool) -> None:
        self._directory = directory
        self._attached = attached
        self._path = directory.path / "proxy"
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The process ID of the proxy, or 0 if it is not running."""
        proxy = self._directory.read().proxy
        return proxy.pid if proxy is not None and is_running(proxy.identity) else 0

    @property
    def end_reason(self) -> str:
        """A message that reports that the proxy has exited. It is used to explain why the nodes cannot connect to each other. The message
        is empty if the proxy is running or is not configured.
        """
        if self._directory.read().proxy is None or self.pid:
            return ""
        log = self._path / "proxy.log"
        return f"the fault proxy between the nodes has exited; last line of its log ({log}): {' '.join(tail(log, 1))}"

    def start(self, record: ClusterRecord) -> None:
        """Starts the proxy, unless it is already running or the cluster has no proxy. The caller must have obtained `record` from
        `Directory.changing`.
        """
        proxy = record.proxy
        if proxy is None or is_running(proxy.identity):
            return
        self._close()
        path = self._path
        path.mkdir(parents=True, exist_ok=True)
        config = self._directory.proxy_config_path
        config.write_text("# Generated from cluster.json on every start. Do not edit.\n" + tomli_w.dumps(proxy_settings(record)), "utf-8")
        command = [sys.executable, "-m", "quorate.cli.main", "proxy", str(config), "--json"]
        command += ["--until-stdin-closes"] if self._attached else []
        # The proxy needs credentials to query the nodes for the leader.
        credentials = dict.fromkeys(VARIABLES.values(), "") | record.credentials.as_environment()
        proxy.spawning = True
        self._directory.write(record)
        self._child = spawn(command, log=path / "proxy.log", directory=path, attached=self._attached, environment=credentials)
        identity = identity_of(self._child.pid)
        proxy.pid, proxy.started, proxy.spawning = self._child.pid, identity.started if identity else "", False

    def leave_to_parent(self) -> None:
        """Detaches from the proxy process in a forked child."""
        child, self._child = self._child, None
        if child is not None:
            leave_to_parent(child)

    def kill(self) -> None:
        """Kills the proxy with SIGKILL. The nodes lose their connections and cannot reach each other until the proxy is restarted."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        self._end(signal.SIGTERM)

    def destroy(self) -> None:
        """Kills the proxy and removes its files."""
        self.kill()
        shutil.rmtree(self._path, ignore_errors=True)

    def _end(self, number: signal.Signals) -> None:
        proxy = self._directory.read().proxy
        identity = proxy.identity if proxy is not None else None
        if identity is not None and send(identity, number) and not wait_for_exit(identity, self._child, monotonic() + STOP_S):
            send(identity, signal.SIGKILL)
            wait_for_exit(identity, self._child, monotonic() + STOP_S)
        self._close()

    def _close(self) -> None:
        child, self._child = self._child, None
        reap(child)
