"""Allocates loopback ports for local clusters, so that no two clusters get the same port.

A stopped node needs its ports again when it restarts, so no other cluster can be allowed to take them. Each port is therefore reserved
machine-wide by a symbolic link that is named after the port. The link points to a file that belongs to the cluster, and the reservation
lasts as long as that file exists.
"""

import os
import random
import socket
from pathlib import Path

from quorate.errors import QuorateError
from quorate.platforms import lock_file

PORTS = range(21_000, 32_000)
"""The range from which ports are allocated. It is below the ephemeral ranges of Linux (from 32768) and macOS (from 49152), so outgoing
connections never take a reserved port.
"""
ATTEMPTS_MAX = 10_000
RESERVATIONS = Path(f"/tmp/quorate-ports-{os.getuid() if hasattr(os, 'getuid') else ''}")
"""The directory of reservations. It is shared across the machine and does not depend on TMPDIR."""


class NoFreePorts(QuorateError):
    """Not enough ports are free."""


def free_ports(count: int, owner: Path) -> list[int]:
    """Reserves and returns the given number of ports, none of which is in use or already reserved. The `owner` argument is the path of a
    file or directory. The ports stay reserved until that path is removed.
    """
    RESERVATIONS.mkdir(mode=0o700, exist_ok=True)
    lock = os.open(RESERVATIONS, os.O_RDONLY | os.O_CLOEXEC)
    try:
        lock_file(lock, wait=True)
        found: list[int] = []
        # Choose ports at random, because other users of the machine have separate reservations.
        for port in random.SystemRandom().choices(PORTS, k=ATTEMPTS_MAX):
            if len(found) == count:
                return found
            link = RESERVATIONS / str(port)
            if not link.exists() and _is_free(port):  # If its owner has been removed, the link is dangling and `exists` returns False.
                link.unlink(missing_ok=True)
                link.symlink_to(owner.absolute())
                found.append(port)
    finally:
        os.close(lock)
    raise NoFreePorts(
        f"could not find {count} free ports between {PORTS.start} and {PORTS.stop - 1}; remove unused local clusters to release "
        f"their ports (`ls -l {RESERVATIONS}` lists the reservations)"
    )


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
