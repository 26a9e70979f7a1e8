"""Ports of 127.0.0.1 for the nodes of local clusters; no two clusters get the same port.

The ports of a node that is down are not free: it needs them when it starts again. So each port is reserved for the whole machine by a
symbolic link from its number to a file of its owner, for as long as that file exists."""

import fcntl
import os
import random
import socket
from pathlib import Path

from quorate.errors import QuorateError

PORTS = range(21_000, 32_000)
"""Below the ports that Linux gives to outgoing connections (from 32768), so that a reserved port is still free at the next start."""
ATTEMPTS_MAX = 10_000
RESERVATIONS = Path(f"/tmp/quorate-ports-{os.getuid()}")
"""One folder for the whole machine, independent of TMPDIR."""


class NoFreePorts(QuorateError):
    """Too few ports are free."""


def free_ports(count: int, owner: Path) -> list[int]:
    """Ports on which nothing listens and that no other cluster has reserved; reserved for the caller until `owner` (a file or a folder) is
    removed."""
    RESERVATIONS.mkdir(mode=0o700, exist_ok=True)
    lock = os.open(RESERVATIONS, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        found: list[int] = []
        # Random, not in order: other users of the machine have their own reservations.
        for port in random.SystemRandom().choices(PORTS, k=ATTEMPTS_MAX):
            if len(found) == count:
                return found
            link = RESERVATIONS / str(port)
            if not link.exists() and _is_free(port):  # a link whose owner is gone is dangling, and does not "exist"
                link.unlink(missing_ok=True)
                link.symlink_to(owner.absolute())
                found.append(port)
    finally:
        os.close(lock)
    raise NoFreePorts(f"found no {count} free ports in {PORTS.start} to {PORTS.stop - 1}; {RESERVATIONS} says which directories hold them")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
