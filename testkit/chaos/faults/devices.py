"""Disks and clocks of live nodes: a client of the nodes' own fault settings, the injector of such faults, and damage to a log on disk.

A node that runs with `faults.files` and `faults.admin` sets the faults of its devices itself and ends them in time. On one node only the
newest fault of the disk, and the newest of the clock, has an effect, whoever set it: the node knows its id, and the end of an older one
changes nothing. A node that stopped taking part because its disk failed (it says why) is started again at the end.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from errno import EIO, ENOSPC
from pathlib import Path
from random import Random

from quorate.cluster.client.probe import has_stopped
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.process import Identity
from quorate.cluster.storage.segments import HEADER_BYTES, PREFIX, SUFFIX, SegmentHeader
from quorate.cluster.storage.wal import BATCH_HEADER, MARKER, aligned
from quorate.errors import BadRequest, Unavailable, Uncertain
from quorate.testkit.chaos.faults.injection import Injection, Injector, finish_in_thread
from quorate.testkit.chaos.faults.kinds import Clock, FailDisk, Fault, FullDisk, LyingDisk, NotAFault, SlowDisk, StallDisk

CALL_S = 5.0
"""A node answers in milliseconds, unless it is paused or its machine is busy."""
DISK_COUNTERS = {"slowed": "fsyncs slowed", "failed": "writes refused", "skipped": "fsyncs skipped"}
"""What a node counts of its disk's faults, by the names that `Injection.touched` has for them."""
STOPPING = {"fail_write", "fail_sync"}
"""Settings of a disk with which a replica stops."""
BITS = 8


class FaultsDisabled(BadRequest):
    """The node was started without the settings that this fault needs."""


@dataclass(frozen=True, slots=True)
class DeviceState:
    """What a node reports of its disk and its clock."""

    files: bool
    """Its files can fail."""
    disk: Mapping[str, object] = field(default_factory=dict)
    """The active faults, by the field names of cluster.storage.faulty.Faults."""
    disk_ends_in_ms: int = 0
    suffered: Mapping[str, int] = field(default_factory=dict)
    """How often each fault of the disk had an effect."""
    unsynced_bytes: int = 0
    clock_offset_ms: int = 0
    clock_drift_ppm: int = 0
    clock_ends_in_ms: int = 0

    @property
    def is_healthy(self) -> bool:
        return not (self.disk or self.clock_offset_ms or self.clock_drift_ppm)


class NodeFaults:
    """The fault settings of all nodes of a cluster, over their client ports."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    async def state(self, name: str) -> DeviceState:
        answer = await self._call(name, "fault_status")
        if not isinstance(answer, dict):
            raise Unavailable(f"{name} reports {answer!r:.80} of its disk and its clock")
        return DeviceState(**answer)

    async def set_disk(self, name: str, faults: Mapping[str, object], *, ttl_s: float, by: str) -> None:
        """Replaces all earlier faults of the disk. `by`: the id of the fault."""
        await self._call(name, "fault_disk", dict(faults), round(ttl_s * 1000), by)

    async def set_clock(self, name: str, *, offset_ms: int, drift_ppm: int, ttl_s: float, by: str) -> None:
        await self._call(name, "fault_clock", offset_ms, drift_ppm, round(ttl_s * 1000), by)

    async def heal(self, name: str, *, disk: bool = True, clock: bool = True, by: str = "") -> None:
        """`by`: only what the fault of this id set, if nothing was set since."""
        await self._call(name, "fault_heal", disk, clock, by)

    async def crash(self, name: str, *, torn: bool, seed: int, stall_ms: int) -> int:
        """About how many bytes were not synced."""
        answer = await self._call(name, "fault_crash", torn, seed, stall_ms)
        return int(answer["unsynced_bytes"]) if isinstance(answer, dict) else 0

    async def _call(self, name: str, method: str, *params: object) -> object:
        try:
            return await finish_in_thread(self._cluster.call, name, method, *params, timeout_s=CALL_S)
        except Uncertain as error:
            raise Unavailable(f"{name}: {error.message}") from None
        except BadRequest as error:
            if "unknown method" in error.message or "faults.files" in error.message:
                raise FaultsDisabled(
                    f"{name} was started without the settings faults.files and faults.admin: start the cluster with "
                    "`quorate up --faults`; a running one takes them after `quorate down`"
                ) from None
            raise


class DeviceInjector(Injector):
    def __init__(self, cluster: LocalCluster, node_faults: NodeFaults) -> None:
        self._cluster = cluster
        self._node_faults = node_faults
        self._before: dict[tuple[str, str], tuple[DeviceState, Identity | None]] = {}
        """By the id of a fault and a node: the state of its devices, and which process it was."""

    async def begin(self, injection: Injection) -> None:
        fault = injection.fault
        for name in injection.nodes:
            # First, because `end` restores only nodes that are noted here.
            await self._note_state(injection, name)
            if isinstance(fault, Clock):
                offset_ms, drift_ppm = fault.offset_ms, fault.drift_ppm
                await self._node_faults.set_clock(name, offset_ms=offset_ms, drift_ppm=drift_ppm, ttl_s=injection.ttl_s, by=injection.id)
            else:
                await self._node_faults.set_disk(name, _disk_settings(fault), ttl_s=injection.ttl_s, by=injection.id)

    async def take_over(self, injection: Injection) -> None:
        """What the fault did until now is not counted."""
        for name in injection.nodes:
            with suppress(Unavailable):
                await self._note_state(injection, name)

    async def _note_state(self, injection: Injection, name: str) -> None:
        self._before[injection.id, name] = await self._node_faults.state(name), self._identity(name)

    def _identity(self, name: str) -> Identity | None:
        return self._cluster.record.nodes[name].identity

    async def end(self, injection: Injection) -> None:
        for name in injection.nodes:
            before, identity = self._before.pop((injection.id, name), (None, None))
            if before is None:
                continue
            if identity != self._identity(name):  # the counts of the old process are lost
                injection.add("nodes that died with it", 1)
            with suppress(Unavailable):  # a node that is down starts with healthy devices
                await self._end(injection, name, before)

    async def _end(self, injection: Injection, name: str, before: DeviceState) -> None:
        is_clock = isinstance(injection.fault, Clock)
        await self._node_faults.heal(name, disk=not is_clock, clock=is_clock, by=injection.id)
        if is_clock:
            injection.add("clocks", 1)
            return
        after = await self._node_faults.state(name)
        for counter, what in DISK_COUNTERS.items():
            now, then = after.suffered.get(counter, 0), before.suffered.get(counter, 0)
            if grown := now - then if now >= then else now:  # a node that was restarted counts from 0
                injection.add(what, grown)
        # If a newer fault stops the replica too, the end of that one restarts it.
        if not injection.ends_itself and not STOPPING & after.disk.keys():
            await restart_if_stopped(self._cluster, name)


def _disk_settings(fault: Fault) -> dict[str, object]:
    match fault:
        case SlowDisk(delay_ms=delay_ms):
            return {"sync_delay_ms": max(1, round(delay_ms))}
        case StallDisk():
            return {"stall": True}
        case FullDisk():
            return {"fail_write": ENOSPC}
        case FailDisk():
            return {"fail_sync": EIO}
        case LyingDisk():
            return {"skip_sync": True}
    raise AssertionError(fault)


async def restart_if_stopped(cluster: LocalCluster, name: str) -> bool:
    """Restart a node that runs and does not take part, because its disk failed. Whether that was so."""
    identity = cluster.record.nodes[name].identity
    try:
        status = await finish_in_thread(cluster.status, name)
    except Unavailable:
        return False
    if not has_stopped(status):
        return False
    cluster.endings.stopped(name, identity, status.ready_detail)
    await finish_in_thread(cluster.kill, name)
    await finish_in_thread(cluster.start, name)
    return True


def flip_bit(data: Path, rng: Random) -> str:
    """Flip one bit in the log under the data directory of a node that does not run. Where: "FILE at byte N".

    The last batch is never hit: recovery cannot tell a flipped bit there from a torn write, and truncates it. Any other damage it must
    detect, because a valid batch follows."""
    bodies = [(path, start, length) for path in sorted((data / "wal").glob(f"{PREFIX}*{SUFFIX}")) for start, length in _batch_bodies(path)]
    if len(bodies) < 2:
        raise NotAFault(f"{data}: the log has too few batches for one in its middle; write something first")
    path, start, length = rng.choice(bodies[:-1])
    position = start + rng.randrange(length)
    with path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes((byte ^ 1 << rng.randrange(BITS),)))
    return f"{path} at byte {position}"


def _batch_bodies(path: Path) -> list[tuple[int, int]]:
    """(start, length) of each batch body in a segment."""
    content = path.read_bytes()
    sequence = SegmentHeader.decode(content[:HEADER_BYTES], str(path)).first
    found: list[tuple[int, int]] = []
    offset = HEADER_BYTES
    while offset + BATCH_HEADER.size <= len(content):
        marker, length, number, _, _ = BATCH_HEADER.unpack_from(content, offset)
        start = offset + BATCH_HEADER.size
        # Old batches in a recycled segment have lower numbers.
        if marker != MARKER or number != sequence or start + length > len(content):
            break
        if length:
            found.append((start, length))
        sequence += 1
        offset = aligned(start + length)
    return found
