"""Child processes that end a fault if the process that began it is killed.

Each reads its standard input, which ends with its parent, and then acts: a PauseWatchdog resumes paused nodes, at the latest when their
time is over; a FaultWatchdog ends a fault that needs something done at its end, as a start or a membership change. Run as
`python -m quorate.testkit.chaos.faults.watchdogs pause SECONDS PID STARTED ...` or `... fault DIRECTORY ID FAULT SEED NODES`.
"""

import asyncio
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.cluster.local.process import Identity, send

if TYPE_CHECKING:
    # A paused node must not wait for these imports.
    from quorate.cluster.local import LocalCluster
    from quorate.testkit.chaos.faults.injection import Injection

RELEASED = b"over"
"""Tells a FaultWatchdog that nothing is left to do."""
SETTLE_S = 1.0
"""What the killed command had asked of a node in its last moment, a membership change for instance, is done by then."""
GIVE_UP_S, RETRY_S = 600.0, 1.0
"""Other faults may prevent the end of this one for a while."""


def _spawn(kind: str, *words: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "quorate.testkit.chaos.faults.watchdogs", kind, *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


class PauseWatchdog:
    """Resumes exactly these processes, and never one that later got the same pid."""

    def __init__(self, identities: Sequence[Identity], ttl_s: float) -> None:
        words = [word for identity in identities for word in (str(identity.pid), identity.started)]
        self._process = _spawn("pause", f"{ttl_s:.3f}", *words)

    @property
    def pid(self) -> int:
        return self._process.pid

    def resume(self) -> None:
        """The nodes continue now."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()


class FaultWatchdog:
    """Guards one fault, if it needs something done at its end."""

    def __init__(self, cluster: "LocalCluster") -> None:
        self._cluster = cluster
        self._process: subprocess.Popen[bytes] | None = None

    def watch(self, injection: "Injection") -> None:
        """To be called before the fault has any effect: from here on it is ended whatever happens to this process."""
        from quorate.testkit.chaos.faults.kinds import Restart, Stop

        fault = injection.fault
        if injection.ends_itself and not isinstance(fault, Restart):
            return
        # A restart that is cut short leaves a stopped node.
        owed = Stop(fault.nodes) if isinstance(fault, Restart) else fault
        directory, nodes = str(self._cluster.directory.path), ",".join(injection.nodes)
        self._process = _spawn("fault", directory, injection.id, str(owed), str(injection.seed), nodes)

    def release(self) -> None:
        """The fault has ended, or never began."""
        if self._process is not None:
            self._process.communicate(RELEASED)


def _watch_pause(seconds: str, *words: str) -> None:
    ready, _, _ = select.select([sys.stdin.fileno()], [], [], float(seconds))
    if ready:
        os.read(sys.stdin.fileno(), 1)
    for pid, started in zip(words[::2], words[1::2], strict=True):
        send(Identity(int(pid), started), signal.SIGCONT)


def _watch_fault(directory: str, id: str, text: str, seed: str, joined_nodes: str) -> None:
    from quorate.testkit.chaos.faults.injection import Injection
    from quorate.testkit.chaos.faults.vocabulary import parse

    nodes = tuple(joined_nodes.split(","))
    injection = Injection(id, parse(text), int(seed), 0.0, nodes, 0, restore=[*nodes])
    if sys.stdin.buffer.read() != RELEASED:
        asyncio.run(_end_fault(Path(directory), injection))


async def _end_fault(directory: Path, injection: "Injection") -> None:
    from quorate.cluster.local import LocalCluster
    from quorate.errors import QuorateError
    from quorate.testkit.chaos.faults.injection import finish_in_thread
    from quorate.testkit.chaos.faults.injector import FaultInjector
    from quorate.testkit.chaos.faults.kinds import FlipBit, Kill, Stop, WipeDisk

    await asyncio.sleep(SETTLE_S)
    cluster = LocalCluster.open(directory, attached=False)
    if isinstance(injection.fault, Kill | Stop | FlipBit | WipeDisk):
        # A process that was told to end in the command's last moment still runs for a while, and a running one would not be started.
        await finish_in_thread(cluster.stop, *injection.nodes)
    deadline = time.monotonic() + GIVE_UP_S
    async with FaultInjector(cluster) as injector:
        while True:
            await injector.take_over(injection)
            try:
                await injector.end(injection)
                return
            except QuorateError:
                if time.monotonic() >= deadline:
                    raise
            await asyncio.sleep(RETRY_S)


def main(kind: str, *words: str) -> None:
    # A terminal's Ctrl-C reaches the whole process group, and must not end the process that restores the cluster.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    (_watch_pause if kind == "pause" else _watch_fault)(*words)


if __name__ == "__main__":
    main(*sys.argv[1:])
