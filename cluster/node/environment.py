"""What a node takes from the machine that it runs on, besides the event loop.

The rule: all of it is handed in from here, so that a simulation can hand in another clock, disk and randomness.
"""

import gc
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random, SystemRandom

from quorate.clock import BootClock, Clock, perf_counter, unix_ms
from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.node.capacity.memory_limits import MemoryLimit, memory_limits
from quorate.cluster.node.engines import make_core
from quorate.cluster.storage.files import Files, RealFiles
from quorate.cluster.storage.journal import Journal
from quorate.cluster.storage.snapshots import start_thread
from quorate.cluster.wire.tcp import Resolve, resolve
from quorate.protocols.core import Configuration, Core, Recovered

MakeCore = Callable[[NodeConfig, Configuration, Random, int, Recovered], Core]


def _freeze_memory() -> None:
    """What is loaded now stays until the process ends: the garbage collector need not examine it again."""
    gc.collect()
    gc.freeze()


def _free_bytes(directory: Path) -> int | None:
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return None


@dataclass(frozen=True, slots=True)
class Environment:
    """The defaults are the real ones."""

    clock: Clock = field(default_factory=BootClock)
    unix_ms: Callable[[], int] = unix_ms
    work_s: Callable[[], float] = perf_counter
    """Seconds of work, so that long work can be cut into slices."""
    files: Files = field(default_factory=RealFiles)
    free_bytes: Callable[[Path], int | None] = _free_bytes
    """On the file system of a directory; None if that is gone."""
    memory_limits: Callable[[], list[MemoryLimit]] = memory_limits
    rng: Random = field(default_factory=SystemRandom)
    resolve: Resolve = resolve
    """Looks up the names of other nodes."""
    in_background: Callable[[Callable[[], None]], None] = start_thread
    """Runs slow disk work outside the event loop."""
    steps_journal: Callable[[Journal], None] | None = None
    """In place of the log's threads: called for each write that is queued, it has to step the journal."""
    make_core: MakeCore = make_core
    timer_ticks: int = 1
    """How many ticks pass between two looks at what is due. Requests never wait for that; with peers, heartbeats and elections do."""
    has_ports: bool = True
    """Whether the node listens to peers, clients and HTTP. Without ports it serves the clients whose sockets `Ports.attach` is given."""
    records_activity: bool = True
    """Whether a node with ports measures its requests and keeps the dashboard's history, which needs the real clock and a timer."""
    on_hosting: Callable[[], None] = _freeze_memory
    """Called once the node hosts its groups: what it has loaded stays."""
