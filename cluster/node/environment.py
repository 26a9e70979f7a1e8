"""The interface to everything that a node needs from its machine, apart from the event loop.

These dependencies are injected through `Environment`, so that a simulation can substitute its own clock, disk and randomness.
"""

import gc
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random, SystemRandom

from quorate.builds import build_name
from quorate.clock import BootClock, Clock, perf_counter, unix_ms
from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.node.capacity.memory_limits import MemoryLimit, memory_limits
from quorate.cluster.node.engines import make_core
from quorate.cluster.storage.files import Files, RealFiles
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.cluster.storage.snapshots import start_thread
from quorate.cluster.wire.tcp import Resolve, resolve
from quorate.protocols.core import Configuration, Core, Recovered

MakeCore = Callable[[NodeConfig, Configuration, Random, int, Recovered], Core]


def _freeze_memory() -> None:
    """Exempts all current objects from garbage collection, because they live until the process exits."""
    gc.collect()
    gc.freeze()


def _free_bytes(directory: Path) -> int | None:
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return None


@dataclass(frozen=True, slots=True)
class Environment:
    """The dependencies of a node. The defaults are the real implementations."""

    clock: Clock = field(default_factory=BootClock)
    unix_ms: Callable[[], int] = unix_ms
    work_s: Callable[[], float] = perf_counter
    """Returns a timer reading in seconds. The node uses it to split long-running work into time slices."""
    cpu_s: Callable[[], float] = lambda: 0.0
    """Returns the CPU time of the event loop's thread. By default it returns 0, because the loop may also run an application."""
    files: Files = field(default_factory=RealFiles)
    free_bytes: Callable[[Path], int | None] = _free_bytes
    """Returns the free space on a directory's file system, or None if the directory no longer exists."""
    memory_limits: Callable[[], list[MemoryLimit]] = memory_limits
    rng: Random = field(default_factory=SystemRandom)
    resolve: Resolve = resolve
    """Resolves the host names of other nodes."""
    in_background: Callable[[Callable[[], None]], None] = start_thread
    """Runs slow disk work outside the event loop."""
    steps_journal: Callable[[WriteAheadLog], None] | None = None
    """An optional callback that replaces the journal's background threads.

    The callback is called for each queued write, and must arrange for `WriteAheadLog.step` to be called.
    """
    make_core: MakeCore = make_core
    build: str = field(default_factory=build_name)
    """The build that the node reports. A simulation replaces it, so that its frames are the same on both builds."""
    timer_ticks: int = 1
    """The number of ticks between timer events. Client requests never wait for the timer, but heartbeats and elections do."""
    timer_rests: bool = False
    """True if the timer skips the ticks in which an idle node has nothing to do."""
    has_ports: bool = True
    """True if the node listens on its peer, client and HTTP ports. Otherwise it serves only the sockets passed to `Ports.attach`."""
    is_first_start: bool = field(default_factory=lambda: "_QUORATE_FIRST_START" in os.environ)
    """True if the node is known never to have run, so it cannot have lost a disk. `LocalCluster` sets the variable."""
    is_supervised: bool = field(default_factory=lambda: "_QUORATE_SUPERVISED" in os.environ)
    """True if the node's launcher sets `join` whenever the cluster exists on other disks. `LocalCluster` sets the variable."""
    records_activity: bool = True
    """True if the node measures its requests and keeps a history for the dashboard.

    Recording requires the real clock and a timer, and is always disabled if `has_ports` is False.
    """
    on_hosting: Callable[[], None] = _freeze_memory
    """Called once the node is hosting its groups. All objects that the node has loaded by then are long-lived."""
