"""Open files: a process may have a limited number of them, and the log needs some whatever clients do.

The rule: a new file gets the lowest free number, so the number of an accepted connection says how many files are open. A connection
whose number is too close to the limit is refused, and what is left belongs to the log, to snapshots and to connections between nodes.
"""

import resource
from asyncio import get_running_loop
from contextlib import suppress

from quorate.logs import logger

RESERVED_MAX = 1_000
"""Files that no client's connection may use, and one more for each group, whose snapshots have files of their own; a quarter of the limit
where that is less."""
BACKLOG_MAX = 100
RESERVED_PARTS = {"client": 1.0, "http": 0.75, "peer": 0.5}
"""How much of that the connections at each port leave free: /health answers when clients use all that they may, and connections of other
nodes are accepted when HTTP clients do too."""
WARNING_S = 10.0
"""Between two lines of the log about refused connections: a client that does not give up tries many times a second."""


def raise_limit() -> None:
    """As many open files as the system lets us: the usual 1,024 would end with the thousandth client."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with suppress(ValueError, OSError):  # some systems say "unlimited" and mean less
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class ConnectionLimit:
    """Refuses the connections for which there are too few files."""

    def __init__(self, group_count: int) -> None:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._files_max = limit if limit != resource.RLIM_INFINITY else 1 << 30
        self._reserved = min(RESERVED_MAX + group_count, self._files_max // 4)
        self.backlog = max(1, min(BACKLOG_MAX, self._reserved // 4))
        """Connections that may wait at a port. One turn of the event loop accepts all of them, and only the next refuses one."""
        self._warned_at = -WARNING_S
        self.refused_count = 0

    def refusal(self, port: str, descriptor: int) -> str:
        """Why the connection at this port whose socket has this number cannot be served; empty if it can."""
        if descriptor < self._files_max - self._reserved * RESERVED_PARTS[port]:
            return ""
        return self.refuse(f"this process may have {self._files_max} files open, and the last of them are kept for its log")

    def refuse(self, why: str) -> str:
        """Count a refusal, and note it in the log unless that was done a moment ago."""
        self.refused_count += 1
        now = get_running_loop().time()
        if now - self._warned_at >= WARNING_S:
            self._warned_at = now
            remedy = "close connections that nobody uses, or raise the limit (ulimit -n, LimitNOFILE=)"
            logger().warning("connection refused", reason=why, refused=self.refused_count, remedy=remedy)
        return why
