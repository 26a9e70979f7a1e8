"""Detects nodes that exit unexpectedly, and replicas that stop while their process keeps running.

Each process is reported at most once, and only if it was seen running. Call `expect_exit` before stopping a process, and call `check`
before restarting a node. Otherwise an exit between two checks could be missed.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from quorate.clock import BootClock
from quorate.cluster.local.directory import NodeRecord
from quorate.cluster.local.logs import is_error, readable, tail
from quorate.cluster.local.process import Identity, is_running

LINES = 8
"""The number of log lines that are kept for an unexpected exit. It is enough for the last error, the lines before it, and the messages
about lost connections that follow it.
"""
LINE_CHARS_MAX = 500
"""The maximum length of a kept log line. A single line can contain a whole traceback."""


@dataclass(frozen=True, slots=True)
class UnexpectedExit:
    """An unexpected exit of a node's process, or the failure of one of its replicas."""

    node: str
    at_ns: int
    """The time at which the exit was detected, according to BootClock."""
    what: str
    """A description of what happened to the node, either "its process ended" or "its replica stopped: ..."."""
    log: tuple[str, ...]
    """The last lines of the node's log at the time of the exit. Any lines after the last error are omitted."""


class ExitMonitor:
    """Tracks node processes and records their unexpected exits. `log_path` returns the path of a node's log."""

    def __init__(self, log_path: Callable[[str], Path]) -> None:
        self._log_path = log_path
        self._clock = BootClock()
        self._running: dict[str, Identity] = {}
        self._expected: set[Identity] = set()
        self._found: dict[Identity, UnexpectedExit] = {}

    @property
    def unexpected(self) -> tuple[UnexpectedExit, ...]:
        """The unexpected exits, in the order in which they were detected."""
        return tuple(self._found.values())

    def check(self, name: str, identity: Identity | None) -> None:
        """Checks whether a node's recorded process has exited."""
        if identity is None or identity in self._expected or identity in self._found:
            return
        if is_running(identity):
            self._running[name] = identity
        elif self._running.get(name) == identity:
            self._add(name, identity, "its process ended")

    def check_all(self, nodes: Mapping[str, NodeRecord]) -> None:
        """Checks all nodes for unexpected exits. Call this method once when monitoring starts, because an exit is reported only if an
        earlier check saw the process running.
        """
        for name, node in nodes.items():
            self.check(name, node.identity)

    def started(self, name: str, identity: Identity | None) -> None:
        """Records that a node's process has just been started."""
        if identity is not None:
            self._running[name] = identity

    def expect_exit(self, name: str, identity: Identity | None) -> Identity | None:
        """Records that a process is about to be stopped on purpose, and returns its identity."""
        self.check(name, identity)
        if identity is not None:
            self._expected.add(identity)
        return identity

    def stopped(self, name: str, identity: Identity | None, reason: str) -> None:
        """Records that a running process has reported a stopped replica."""
        if identity is not None and identity not in self._expected and identity not in self._found:
            self._add(name, identity, f"its replica stopped: {reason.strip('.')}")

    def _add(self, name: str, identity: Identity, what: str) -> None:
        lines = tail(self._log_path(name), LINES)
        until = max((at for at, line in enumerate(lines, 1) if is_error(line)), default=len(lines))
        words = tuple(" ".join(readable(name, line).split())[:LINE_CHARS_MAX] for line in lines[:until])
        # Several threads may detect the same exit. Only the first report counts.
        self._found.setdefault(identity, UnexpectedExit(name, self._clock.now_ns(), what, words))
