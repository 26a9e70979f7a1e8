"""Copies the data directory of a node, and then uses the copy as an operator should not: as a clone, or in place of the original.

These functions block, and leave no extra process behind. The end of the fault deletes the copy.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.local import NotReady
from quorate.cluster.targets.logs import readable, tail
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults import claims, disk_operations
from quorate.testkit.chaos.faults.disks import Disks

CLONE_S_MAX = 20.0
"""How long a clone that no peer refuses may run."""
POLL_S = 0.05
"""How often the fault of a running clone checks whether the cluster has been healed."""


@contextmanager
def killed(disks: Disks, name: str, id: str) -> Iterator[None]:
    """Kills a node. The end of another fault cannot start the node until the block ends."""
    cluster = disks.cluster
    while True:
        claims.require(cluster, id)
        cluster.kill(name)
        with disks.preventing_starts():
            claims.require(cluster, id)
            if not cluster.is_running(name):
                yield
                return


def _copy(disks: Disks, name: str, id: str) -> str:
    """Kills a node, copies its directory and starts it again, so that its peers know the copy to be outdated. Returns the copy's path."""
    cluster = disks.cluster
    with killed(disks, name, id):
        copy = disks.apply(disk_operations.copy, name, id)
    cluster.start(name)
    try:
        cluster.wait_ready(name)
    except NotReady:
        if cluster.exit_code(name) not in (0, -signal.SIGKILL, -signal.SIGTERM):
            raise
        raise Unavailable(f"the fault {id} was abandoned, because another fault or program stopped {name} during its restart") from None
    claims.require(cluster, id)
    return copy


def roll_back_disk(disks: Disks, name: str, id: str) -> None:
    """Leaves the node stopped, with an older copy of its data directory."""
    _copy(disks, name, id)
    with killed(disks, name, id):
        disks.apply(disk_operations.roll_back, name, id)


def run_clone(disks: Disks, name: str, id: str) -> str:
    """Runs a second process with the node's identity at other addresses until it exits, and returns the last line of its log."""
    with disks.clone(name, _copy(disks, name, id)) as clone:
        deadline = monotonic() + CLONE_S_MAX
        while clone.process.poll() is None and monotonic() < deadline:
            claims.require(disks.cluster, id)
            sleep_blocking(POLL_S)
        return " ".join(readable(name, line) for line in tail(clone.log, 1))
