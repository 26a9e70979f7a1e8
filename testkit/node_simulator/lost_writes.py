"""Faults that make a node forget writes that it has acknowledged: a shortened log, a disk that is rolled back, and a cloned machine.

`LostWrites` injects them at random, within the fault model of docs/start/guarantees.md: one node at a time, and only if evidence remains.
"""

from collections.abc import Callable
from contextlib import closing
from random import Random
from typing import NamedTuple

from quorate.cluster.config.settings import Listener
from quorate.cluster.storage.high_water import HighWaterFile, Mark
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.cluster.storage.segments import Segments
from quorate.cluster.storage.wal import LogPosition
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import CLIENT_PORT, PEER_PORT, Host

CLONE_NUMBER = 99
COPY_AGE_NS = SECOND
"""The time between copying a disk and using the copy."""


def shorten_log(host: Host, position: LogPosition, *, keeps_size: bool = False) -> None:
    """Removes everything after a position from a segment of a stopped host, or overwrites it with zeros."""
    host.disk.restart()
    host.disk.freeze()
    with closing(Segments(host.disk.durable, f"{host.config.data}/wal").open(position.segment)) as file:
        size = file.size()
        file.truncate(position.offset)
        file.allocate(size if keeps_size else 0)


def clone(cluster: SimulatedCluster, host: Host, image: MemoryFiles) -> Host:
    """Returns a stopped machine at another address, with the settings of `host` and an image of its disk."""
    copy = cluster.new_host(cluster.seed + cluster.loop.now_ns, CLONE_NUMBER)
    peer, client = (Listener(listen=f"{copy.name}:{port}") for port in (PEER_PORT, CLIENT_PORT))
    copy.config = host.config.model_copy(update={"peer": peer, "client": client})
    copy.disk.restore(image)
    return copy


class _Copy(NamedTuple):
    image: MemoryFiles
    storage: str
    mark: Mark


class LostWrites:
    """The part of the nemesis that injects these faults. `kill` crashes a host and restarts it later."""

    def __init__(self, cluster: SimulatedCluster, kill: Callable[[Host], None], is_on: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._kill = kill
        self._is_on = is_on
        self._victim: tuple[Host, str] | None = None
        """The host that lost writes last, and its storage id at that time."""
        self._clone: Host | None = None

    def shorten_log(self, host: Host, rng: Random) -> bool:
        if host.node is None or not self._may_lose_writes(host):
            return False
        end, self._victim = host.node.opened.journal.position, (host, host.node.opened.directory.storage)
        self._kill(host)
        shorten_log(host, end._replace(offset=rng.randrange(end.offset)))
        return True

    def copy_disk(self, host: Host, *, clones: bool) -> bool:
        """Copies the host's disk. Later, the copy is started on another machine or replaces the disk."""
        if host.node is None or not self._may_lose_writes(host):
            return False
        directory = host.node.opened.directory
        copy = _Copy(host.disk.image(), directory.storage, directory.runs[-1]._replace(sequence=host.node.opened.journal.sequence))
        self._cluster.schedule.after(COPY_AGE_NS, self._use, host, copy, clones)
        return True

    def _use(self, host: Host, copy: _Copy, clones: bool) -> None:
        others = [other for other in self._cluster.hosts.values() if other is not host]
        is_outdated = all(_saved(other).marks.get(copy.storage, copy.mark) > copy.mark for other in others)
        if not (is_outdated and self._may_lose_writes(host) and _storage_of(host) == copy.storage):
            return
        self._cluster.trace.record(host.name, "is cloned" if clones else "is rolled back")
        if clones:
            if self._clone is not None:
                self._clone.crash(power_loss=False)
            self._clone = clone(self._cluster, host, copy.image)
            self._clone.may_start_again = False  # It could otherwise replace the original while that is down.
            self._clone.start()
        else:
            self._victim = host, copy.storage
            self._kill(host)
            host.disk.restore(copy.image)

    def is_repaired(self) -> bool:
        if self._victim is not None:
            victim, storage = self._victim
            if _storage_of(victim) in ("", storage) or victim.node is None or not victim.node.is_serving:
                return False
            self._victim = None
        return True

    def _may_lose_writes(self, host: Host) -> bool:
        return self._is_on() and self.is_repaired() and host.node is not None and host.node.is_serving and _saved(host).is_replaceable


def _saved(host: Host) -> HighWaterFile:
    return HighWaterFile(host.disk.durable, f"{host.config.data}/high-water")


def _storage_of(host: Host) -> str:
    return host.node.opened.directory.storage if host.node is not None and host.node.groups else ""
