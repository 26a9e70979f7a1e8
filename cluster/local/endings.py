"""Finds nodes that ended unexpectedly: processes that ended without being told to, and replicas that stopped while their process runs.

A process counts once, by its identity, and only if it was seen running. Call `expected` before ending a process, and `check` before
starting another in its place, so that no end is missed between two checks."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from quorate.clock import BootClock
from quorate.cluster.local.directory import NodeRecord
from quorate.cluster.local.logs import is_error, readable, tail
from quorate.cluster.local.process import Identity, is_running

LINES = 8
"""Lines of its log: enough for the last error, its context, and the lost connections after it."""
LINE_CHARS_MAX = 500
"""A line may hold a whole traceback."""


@dataclass(frozen=True, slots=True)
class Ending:
    """One unexpected end."""

    node: str
    at_ns: int
    """When it was seen, by BootClock."""
    what: str
    """The end of a sentence: "its process ended", "its replica stopped: ..."."""
    log: tuple[str, ...]
    """The last lines of its log at that moment; if there is an error among them, up to that."""


class Endings:
    """`log_path` gives the path of a node's log."""

    def __init__(self, log_path: Callable[[str], Path]) -> None:
        self._log_path = log_path
        self._clock = BootClock()
        self._running: dict[str, Identity] = {}
        self._expected: set[Identity] = set()
        self._found: dict[Identity, Ending] = {}

    @property
    def unexpected(self) -> tuple[Ending, ...]:
        """In the order in which they were seen."""
        return tuple(self._found.values())

    def check(self, name: str, identity: Identity | None) -> None:
        """Check the process that a node's record names."""
        if identity is None or identity in self._expected or identity in self._found:
            return
        if is_running(identity):
            self._running[name] = identity
        elif self._running.get(name) == identity:
            self._add(name, identity, "its process ended")

    def check_all(self, nodes: Mapping[str, NodeRecord]) -> None:
        """Check all of them. Call it once at the beginning: processes that were never seen running are not reported."""
        for name, node in nodes.items():
            self.check(name, node.identity)

    def began(self, name: str, identity: Identity | None) -> None:
        """It has just been started."""
        if identity is not None:
            self._running[name] = identity

    def expected(self, name: str, identity: Identity | None) -> Identity | None:
        """Note that this process is about to be ended; returns it."""
        self.check(name, identity)
        if identity is not None:
            self._expected.add(identity)
        return identity

    def stopped(self, name: str, identity: Identity | None, why: str) -> None:
        """The process runs, but reports that its replica has stopped."""
        if identity is not None and identity not in self._expected and identity not in self._found:
            self._add(name, identity, f"its replica stopped: {why.strip('.')}")

    def _add(self, name: str, identity: Identity, what: str) -> None:
        lines = tail(self._log_path(name), LINES)
        until = max((at for at, line in enumerate(lines, 1) if is_error(line)), default=len(lines))
        words = tuple(" ".join(readable(name, line).split())[:LINE_CHARS_MAX] for line in lines[:until])
        # Several threads may find the same end: only the first one counts.
        self._found.setdefault(identity, Ending(name, self._clock.now_ns(), what, words))
