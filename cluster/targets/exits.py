"""Detects nodes that exit unexpectedly, and replicas that stop while their process keeps running.

Each process is reported at most once, and only if it was seen running. Call `expect_exit` before stopping a process, and call `check`
before restarting a node. Otherwise an exit between two checks could be missed.
"""

from collections.abc import Callable
from dataclasses import dataclass

from quorate.clock import BootClock
from quorate.cluster.targets.logs import is_error, readable
from quorate.cluster.targets.records import Process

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
    identity: str = ""
    """The identity of the process."""
    was_requested: bool | None = False
    """True if another program, such as `quorate kill` or `docker stop`, is known to have ended the process. None if the target has no
    access to the process, and so cannot distinguish that from a crash.
    """


class ExitMonitor:
    """Tracks node processes and records their unexpected exits. `log_lines` returns the last lines of a node's log.

    `announce` lets other programs know that a process is about to be ended on purpose, and `was_requested` returns whether another program
    ended it. Both take the node's name and the identity of the process.
    """

    def __init__(
        self,
        log_lines: Callable[[str, int], list[str]],
        announce: Callable[[str, str], None],
        was_requested: Callable[[str, str], bool | None],
    ) -> None:
        self._log_lines = log_lines
        self._announce = announce
        self._was_requested = was_requested
        self._clock = BootClock()
        self._running: dict[str, str] = {}
        self._expected: set[str] = set()
        self._found: dict[str, UnexpectedExit] = {}

    @property
    def unexpected(self) -> tuple[UnexpectedExit, ...]:
        """The unexpected exits, in the order in which they were detected."""
        return tuple(self._found.values())

    def check(self, name: str, process: Process) -> None:
        """Checks whether the process that was last seen running has exited, even if a supervisor has already restarted the node."""
        if not self._is_watched(process.identity):
            return
        seen = self._running.get(name, "")
        has_ended = process.identity != seen if process.is_alive else process.identity == seen
        if has_ended and self._is_watched(seen):
            self._add(name, seen, "its process ended", was_requested=self._was_requested(name, seen))
        if process.is_alive:
            self.started(name, process)

    def started(self, name: str, process: Process) -> None:
        """Records that a node's process has just been started."""
        self._running[name] = process.identity

    def expect_exit(self, name: str, process: Process) -> None:
        """Records that a process is about to be stopped on purpose."""
        self.check(name, process)
        self._expected.add(process.identity)
        if process.is_alive:
            self._announce(name, process.identity)

    def stopped(self, name: str, process: Process, reason: str) -> None:
        """Records that a running process has reported a stopped replica."""
        if self._is_watched(process.identity):
            self._add(name, process.identity, f"its replica stopped: {reason.strip('.')}")

    def _is_watched(self, identity: str) -> bool:
        return bool(identity) and identity not in self._expected and identity not in self._found

    def _add(self, name: str, identity: str, what: str, *, was_requested: bool | None = False) -> None:
        lines = self._log_lines(name, LINES)
        until = max((at for at, line in enumerate(lines, 1) if is_error(line)), default=len(lines))
        words = tuple(" ".join(readable(name, line).split())[:LINE_CHARS_MAX] for line in lines[:until])
        # Several threads may detect the same exit. Only the first report counts.
        self._found.setdefault(identity, UnexpectedExit(name, self._clock.now_ns(), what, words, identity, was_requested))
