"""Reserves file descriptors for the log, so that clients cannot exhaust the process's limit on open files.

A new file gets the lowest free descriptor number, so the number of an accepted connection's descriptor shows how many files are open. If
that number is too close to the limit, the connection is refused. The remaining descriptors are kept for the log, snapshots and peer
connections.
"""

from asyncio import get_running_loop
from contextlib import suppress
lazy import resource

from quorate.cluster.wire.draining import STOPPING
from quorate.logs import logger

RESERVED_MAX = 1_000
"""The base number of file descriptors that are reserved and unavailable to client connections.

One more descriptor per group is reserved for snapshot files. The total reserve is capped at a quarter of the open file limit.
"""
MACOS_FILES_MAX = 10_240
"""The limit on open files that every version of macOS grants (OPEN_MAX). Its hard limit is reported as unlimited, which is not true."""
BACKLOG_MAX = 100
RESERVED_PARTS = {"client": 1.0, "http": 0.75, "peer": 0.5}
"""For each port, the fraction of the reserved file descriptors that must stay free when the port accepts a connection.

The fractions differ so that the client port is the first to refuse connections, then the HTTP port, and the peer port last. /health
therefore still responds when there are too many clients, and peers can still connect when there are too many HTTP connections.
"""
WARNING_INTERVAL_S = 10.0
"""The minimum interval between warnings about refused connections. A persistent client retries many times per second."""


def raise_limit() -> None:
    """Raises the soft limit on open files to the hard limit. Clients would soon exhaust the usual soft limit of 1,024, or 256 on macOS."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MACOS_FILES_MAX if hard == resource.RLIM_INFINITY else hard
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # The kernel enforces a lower limit than it reports.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class ConnectionLimit:
    """Refuses connections when too few file descriptors are left, or when the ports have been closed."""

    def __init__(self, group_count: int) -> None:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._files_max = limit if limit != resource.RLIM_INFINITY else 1 << 30
        self._reserved = min(RESERVED_MAX + group_count, self._files_max // 4)
        self.backlog = max(1, min(BACKLOG_MAX, self._reserved // 4))
        """The listen backlog of each port.

        The backlog must not exceed the number of reserved descriptors. The event loop accepts all pending connections at once, but can
        refuse them only in its next iteration. Until then, each of these connections holds a descriptor.
        """
        self._warned_at = -WARNING_INTERVAL_S
        self.refused_count = 0
        self.is_closed = False
        """True once the ports are closed. The event loop can still deliver a connection that it accepted just before."""

    def refusal(self, port: str, descriptor: int) -> str:
        """Returns the reason for refusing the connection with this descriptor on this port, or an empty string to accept it."""
        if self.is_closed:
            return STOPPING
        if descriptor < self._files_max - self._reserved * RESERVED_PARTS[port]:
            return ""
        return self.refuse(f"this process is limited to {self._files_max} open files, and the remaining ones are reserved for its log")

    def refuse(self, reason: str) -> str:
        """Counts a refused connection and returns `reason`. A warning is logged unless one was logged recently."""
        self.refused_count += 1
        now = get_running_loop().time()
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            remedy = "close unused connections, or raise the limit (ulimit -n, LimitNOFILE=)"
            logger().warning("connection refused", reason=reason, refused=self.refused_count, remedy=remedy)
        return reason
