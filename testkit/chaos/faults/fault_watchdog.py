"""A child process that ends a fault if the process that injected the fault is killed.

The watchdog covers faults that do not expire and must be ended by an action, such as a restart or a membership change. It detects the death
of its parent process by reading end-of-file on standard input.
"""

import asyncio
import signal
import subprocess
import sys

from quorate.clock import monotonic
from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.injection import Injection, finish_in_thread
from quorate.testkit.chaos.faults.kinds import Kill, LostWrites, Restart, Stop, WipeDisk
from quorate.testkit.chaos.faults.pause_watchdog import spawn
from quorate.testkit.chaos.faults.vocabulary import parse
lazy from quorate.cluster.targets import Target
lazy from quorate.testkit.chaos.faults.injector import FaultInjector
lazy from quorate.testkit.chaos.target_options import reopen

RELEASED = b"over"
"""The message that tells a FaultWatchdog that there is nothing left to do."""
SETTLE_S = 1.0
"""How long to wait for the last requests of the killed parent process, such as a membership change, to complete."""
END_TIMEOUT_S, RETRY_S = 600.0, 1.0
"""How long and how often to retry ending the fault. Other active faults can temporarily prevent it from ending."""


class FaultWatchdog:
    """Starts a child process that ends a fault on behalf of the current process if the current process is killed."""

    def __init__(self, cluster: Target) -> None:
        self._cluster = cluster
        self._process: subprocess.Popen[bytes] | None = None

    def watch(self, injection: Injection) -> None:
        """Starts the watchdog. Call this before the fault takes effect, so that the fault ends no matter what happens to this process."""
        fault = injection.fault
        if injection.ends_itself and not isinstance(fault, Restart):
            return
        # An interrupted restart leaves a stopped node.
        owed = Stop(fault.nodes) if isinstance(fault, Restart) else fault
        self._process = spawn(__name__, self._cluster, injection.id, str(owed), str(injection.seed), ",".join(injection.nodes))

    def release(self) -> None:
        """Disarms the watchdog after the fault has ended or has failed to start."""
        if self._process is not None:
            self._process.communicate(RELEASED)


def _watch(id: str, text: str, seed: str, joined_nodes: str, *options: str) -> None:
    nodes = tuple(joined_nodes.split(","))
    injection = Injection(id, parse(text), int(seed), 0.0, nodes, 0, restore=[*nodes])
    if sys.stdin.buffer.read() != RELEASED:
        asyncio.run(_end_fault(options, injection))


async def _end_fault(options: tuple[str, ...], injection: Injection) -> None:
    await asyncio.sleep(SETTLE_S)
    cluster = reopen(options)
    if isinstance(injection.fault, Kill | Stop | LostWrites | WipeDisk):
        # A node that was signalled just before the parent command died might still be running. Stop it, or it would not be restarted.
        await finish_in_thread(cluster.stop, *injection.nodes)
    deadline = monotonic() + END_TIMEOUT_S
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
