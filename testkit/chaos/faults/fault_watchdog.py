"""A child process that ends a fault if the process that began it is killed.

It guards the faults that need an action at their end, such as a start or a membership change. It reads its standard input, which ends
with its parent.
"""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.clock import monotonic
from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.injection import Injection, finish_in_thread
from quorate.testkit.chaos.faults.kinds import FlipBit, Kill, Restart, Stop, WipeDisk
from quorate.testkit.chaos.faults.pause_watchdog import spawn
from quorate.testkit.chaos.faults.vocabulary import parse

if TYPE_CHECKING:
    from quorate.cluster.local import LocalCluster

RELEASED = b"over"
"""Tells a FaultWatchdog that nothing is left to do."""
SETTLE_S = 1.0
"""What the killed command had asked of a node in its last moment, a membership change for instance, is done by then."""
GIVE_UP_S, RETRY_S = 600.0, 1.0
"""Other faults may prevent the end of this one for a while."""


class FaultWatchdog:
    """Guards one fault, if it needs something done at its end."""

    def __init__(self, cluster: "LocalCluster") -> None:
        self._cluster = cluster
        self._process: subprocess.Popen[bytes] | None = None

    def watch(self, injection: Injection) -> None:
        """To be called before the fault has any effect: from here on it is ended whatever happens to this process."""
        fault = injection.fault
        if injection.ends_itself and not isinstance(fault, Restart):
            return
        # A restart that is cut short leaves a stopped node.
        owed = Stop(fault.nodes) if isinstance(fault, Restart) else fault
        directory, nodes = str(self._cluster.directory.path), ",".join(injection.nodes)
        self._process = spawn(__name__, directory, injection.id, str(owed), str(injection.seed), nodes)

    def release(self) -> None:
        """The fault has ended, or never began."""
        if self._process is not None:
            self._process.communicate(RELEASED)


def _watch(directory: str, id: str, text: str, seed: str, joined_nodes: str) -> None:
    nodes = tuple(joined_nodes.split(","))
    injection = Injection(id, parse(text), int(seed), 0.0, nodes, 0, restore=[*nodes])
    if sys.stdin.buffer.read() != RELEASED:
        asyncio.run(_end_fault(Path(directory), injection))


async def _end_fault(directory: Path, injection: Injection) -> None:
    # Most watchdogs are released, and the command waits for them, so these slow imports are deferred.
    from quorate.cluster.local import LocalCluster
    from quorate.testkit.chaos.faults.injector import FaultInjector

    await asyncio.sleep(SETTLE_S)
    cluster = LocalCluster.open(directory, attached=False)
    if isinstance(injection.fault, Kill | Stop | FlipBit | WipeDisk):
        # A process that was told to end in the command's last moment still runs for a while, and a running one would not be started.
        await finish_in_thread(cluster.stop, *injection.nodes)
    deadline = monotonic() + GIVE_UP_S
    async with FaultInjector(cluster) as injector:
        while True:
            await injector.take_over(injection)
            try:
                await injector.end(injection)
                return
            except QuorateError:
                if monotonic() >= deadline:
                    raise
            await asyncio.sleep(RETRY_S)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _watch(*sys.argv[1:])
