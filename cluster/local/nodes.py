"""The node processes of a local cluster.

A start is recorded in cluster.json before the process is spawned, so a node can be found again even if this process dies in between.
"""

import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import tomli_w

from quorate.clock import monotonic, sleep_blocking, utc_now
from quorate.cluster.local.directory import ClusterRecord, Directory, node_settings, process_state
from quorate.cluster.local.process import Identity, identity_of, leave_to_parent, node_command, reap, send, spawn, wait_for_exit
from quorate.cluster.targets.exits import ExitMonitor
from quorate.cluster.targets.records import LocalError
from quorate.inputs.files import exists

KILL_S = 5.0
"""How long to wait for a killed process to exit. A killed process exits immediately unless it is blocked on disk I/O."""
PAUSE_POLL_S = 0.001
"""The interval for checking whether a process has paused. SIGSTOP takes effect within a scheduler tick."""


class NodeProcesses:
    """Starts, stops and kills nodes, including those that another process has started."""

    def __init__(self, directory: Directory, exits: ExitMonitor, *, attached: bool, command: Callable[[Path], list[str]] | None) -> None:
        self._directory = directory
        self._attached = attached
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._exits = exits
        self.expected_running: set[str] = set()
        """The nodes that this object started and has not stopped or killed. If one of these nodes is not running, it has failed."""
        self._command = command or (lambda config: node_command(config, attached=attached))

    def leave_to_parent(self) -> None:
        """Detaches from the nodes in a forked child."""
        for child in self._children.values():
            leave_to_parent(child)
        self._children.clear()

    def exit_code(self, name: str) -> int | None:
        child = self._children.get(name)
        return child.poll() if child is not None else None

    def start(self, record: ClusterRecord, names: Sequence[str], environment: Mapping[str, str]) -> tuple[str, ...]:
        """Starts the nodes that are not running, and returns their names. `record` must come from `Directory.changing`."""
        started = []
        for name in names:
            node = record.nodes[name]
            self._exits.check(name, process_state(node))
            if node.running:
                continue
            node.spawning = True
            self._directory.write(record)
            child = self._spawn(record, name, environment)
            identity = identity_of(child.pid)
            node.pid, node.started, node.spawning = child.pid, identity.started if identity else "", False
            node.started_at = utc_now().isoformat(timespec="seconds")
            self._exits.started(name, process_state(node))
            self._children[name] = child
            self.expected_running.add(name)
            started.append(name)
        self._directory.make_private(record)
        return tuple(started)

    def _spawn(self, record: ClusterRecord, name: str, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        directory = self._directory.node_path(name)
        directory.mkdir(parents=True, exist_ok=True)
        config = self._directory.config_path(name)
        head = "# Generated from cluster.json on every start. Do not edit.\n"
        settings = node_settings(record, name, self._directory.data_path(name))
        # These are not settings, because they describe this start and not the node.
        environment = {**environment, "_QUORATE_SUPERVISED": "1"}
        if not record.nodes[name].pid:
            environment = {**environment, "_QUORATE_FIRST_START": "1"}
        elif self._has_only_later_disks(record):
            settings = {**settings, "join": True}
        config.write_text(head + tomli_w.dumps(settings), "utf-8", "backslashreplace")
        reap(self._children.pop(name, None))
        return spawn(
            self._command(config), log=self._directory.log_path(name), directory=directory, attached=self._attached, environment=environment
        )

    def _has_only_later_disks(self, record: ClusterRecord) -> bool:
        """Returns True if the initial members have lost the cluster's data and a later node has not. They must not bootstrap again."""
        data_path, nodes = self._directory.data_path, record.remaining
        return any(node.join and exists(data_path(name) / "groups.json") for name, node in nodes.items()) and not any(
            exists(data_path(name) / file) for name in nodes for file in ("bootstrap.json", "restored.backup")
        )

    def stop(self, names: Sequence[str], timeout_s: float) -> None:
        self.expected_running.difference_update(names)
        for name in names:
            identity = self._expect_exit(name)
            send(identity, signal.SIGTERM)
            send(identity, signal.SIGCONT)
        deadline = monotonic() + timeout_s
        for name in names:
            identity = self._directory.node(name).identity
            if identity is not None and not wait_for_exit(identity, self._children.get(name), deadline):
                self.kill([name])
        self._close(names)

    def kill(self, names: Sequence[str]) -> None:
        self.expected_running.difference_update(names)
        for name in names:
            send(self._expect_exit(name), signal.SIGKILL)
        deadline = monotonic() + KILL_S
        for name in names:
            identity = self._directory.node(name).identity
            if identity is not None and not wait_for_exit(identity, self._children.get(name), deadline):
                raise LocalError(f"{name} (pid {identity.pid}) did not exit after SIGKILL; it may be blocked on disk I/O")
        self._close(names)

    def _expect_exit(self, name: str) -> Identity | None:
        node = self._directory.node(name)
        self._exits.expect_exit(name, process_state(node))
        return node.identity

    def _close(self, names: Iterable[str]) -> None:
        for name in names:
            child = self._children.get(name)
            if child is not None and child.poll() is not None and child.stdin is not None:
                child.stdin.close()

    def wait_paused(self, name: str) -> None:
        deadline = monotonic() + KILL_S
        # The signal takes effect asynchronously. Until then, the node can still respond to requests.
        while not (node := self._directory.node(name)).paused and node.running and monotonic() < deadline:
            sleep_blocking(PAUSE_POLL_S)
