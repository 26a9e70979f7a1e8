"""Injects disk and clock faults into live nodes through their fault API.

A node that runs with `faults.files` and `faults.admin` applies these faults itself and ends them when they expire. On each node, only the
newest disk fault and the newest clock fault are in effect, regardless of who set them. The node tracks the IDs of those two faults, so
ending an older fault changes nothing. If a disk fault stops a node's replica, the node is restarted when the fault ends.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from errno import EIO, ENOSPC

from quorate.cluster.client.faults import FAULTS_METHOD, LINK, ActiveFault, FaultReport
from quorate.cluster.client.probe import has_stopped
from quorate.cluster.client.status import decode
from quorate.cluster.targets import Capability, Process, Target
from quorate.errors import BadRequest, Unavailable, Uncertain
from quorate.tasks import gather_all
from quorate.testkit.chaos.faults.injection import Injection, Injector, finish_in_thread
from quorate.testkit.chaos.faults.kinds import Clock, FailDisk, Fault, FullDisk, LyingDisk, SlowDisk, StallDisk

CALL_S = 5.0
"""The request timeout. A node responds within milliseconds unless it is paused or its machine is busy."""
EFFECTS: Mapping[type[Fault], Mapping[str, str]] = {
    SlowDisk: {"slowed": "fsyncs slowed"},
    StallDisk: {"slowed": "fsyncs slowed"},
    FullDisk: {"failed": "writes refused"},
    FailDisk: {"failed": "writes refused"},
    LyingDisk: {"skipped": "fsyncs skipped"},
    Clock: {"skewed": "clocks"},
}
"""The effect that a node counts for each kind of fault, with its name in `Injection.touched`."""
STOPPING = {"fail_write", "fail_sync"}
"""The disk fault settings that stop a replica."""


@dataclass(frozen=True, slots=True)
class DeviceState:
    """The state of a node's disk and clock, as reported by the node."""

    files: bool
    """True if disk faults are enabled on the node."""
    disk: Mapping[str, object] = field(default_factory=dict)
    """The active disk faults. The keys are the names of the fault settings in `cluster.storage.faulty`."""
    disk_ends_in_ms: int = 0
    suffered: Mapping[str, int] = field(default_factory=dict)
    """The number of times that each disk fault took effect."""
    unsynced_bytes: int = 0
    clock_offset_ms: int = 0
    clock_drift_ppm: int = 0
    clock_ends_in_ms: int = 0

    @property
    def is_healthy(self) -> bool:
        return not (self.disk or self.clock_offset_ms or self.clock_drift_ppm)


def device_state(name: str, response: object) -> DeviceState:
    """Decodes the response of a node (`name`) to `fault_status`."""
    if not isinstance(response, dict):
        raise Unavailable(f"{name} returned an invalid disk and clock status: {response!r:.80}")
    return DeviceState(**response)


class NodeFaults:
    """A client for the fault API of all nodes in a cluster, reached through their client ports."""

    def __init__(self, cluster: Target) -> None:
        self._cluster = cluster

    async def state(self, name: str) -> DeviceState:
        return device_state(name, await self._call(name, "fault_status"))

    async def reported(self) -> list[tuple[str, ActiveFault]]:
        """Returns each active fault that a node knows of, with the name of that node."""
        found: list[tuple[str, ActiveFault]] = []
        with suppress(Unavailable):  # The caller may be about to heal the links that lead to the nodes.
            for name, status in (await finish_in_thread(self._cluster.statuses)).items():
                if status is not None and status.reports_faults:
                    found += [(name, fault) for fault in decode(FaultReport, await self._call(name, FAULTS_METHOD)).active]
        return found

    async def link_faults(self) -> list[str]:
        """Describes the link faults that the nodes know of, for a caller that was not given their proxy."""
        return sorted({f"{fault.text} (add --proxy HOST:PORT to end it)" for _, fault in await self.reported() if fault.kind == LINK})

    async def set_disk(self, name: str, faults: Mapping[str, object], *, ttl_s: float, by: str) -> None:
        """Replaces all current disk faults of a node. The `by` argument is the ID of the new fault."""
        await self._call(name, "fault_disk", dict(faults), round(ttl_s * 1000), by)

    async def set_clock(self, name: str, *, offset_ms: int, drift_ppm: int, ttl_s: float, by: str) -> None:
        await self._call(name, "fault_clock", offset_ms, drift_ppm, round(ttl_s * 1000), by)

    async def heal(self, name: str, *, disk: bool = True, clock: bool = True, by: str = "") -> object:
        """Ends a node's disk and clock faults. If a fault ID is given (`by`), only that fault is ended, and nothing happens if a newer
        fault has already replaced that one. Returns the effects that the node has counted for that fault.
        """
        return await self._call(name, "fault_heal", disk, clock, by)

    async def effects(self, name: str, *, by: str) -> object:
        """Returns the effects that a node has counted for the fault with this ID, without ending the fault."""
        return await self._call(name, "fault_effects", by)

    async def crash(self, name: str, *, torn: bool, seed: int, stall_ms: int) -> int:
        """Crashes a node and returns the approximate number of unsynced bytes."""
        response = await self._call(name, "fault_crash", torn, seed, stall_ms)
        return int(response["unsynced_bytes"]) if isinstance(response, dict) else 0

    async def corrupt_state(self, name: str, group: str) -> None:
        await self._call(name, "fault_state", group)

    async def _call(self, name: str, method: str, *params: object) -> object:
        try:
            return await finish_in_thread(self._cluster.call, name, method, *params, timeout_s=CALL_S)
        except Uncertain as error:
            raise Unavailable(f"{name}: {error.message}") from None
        except BadRequest as error:
            if "unknown method" in error.message or "faults.files" in error.message:
                raise self._cluster.refusal(Capability.DEVICES, f"a disk or clock fault on {name}") from None
            raise


class DeviceInjector(Injector):
    def __init__(self, cluster: Target, node_faults: NodeFaults) -> None:
        self._cluster = cluster
        self._node_faults = node_faults
        self._before: dict[tuple[str, str], Process] = {}
        """The node's process before each fault, keyed by (fault ID, node name)."""
        self._saved: dict[tuple[str, str], object] = {}
        """The effects that `save_effects` has read, under the same keys."""

    async def begin(self, injection: Injection) -> None:
        # The processes are recorded before the fault is set, because `end` restores only the nodes that are recorded here.
        for name in injection.nodes:
            await self._note_process(injection, name)
        # The fault begins everywhere at once. A disk that was still honest would record how far the lying ones claim to have written, and
        # after a power failure their nodes would refuse to run instead of losing writes.
        await gather_all([self._set(injection, name) for name in injection.nodes])

    async def _set(self, injection: Injection, name: str) -> None:
        if isinstance(fault := injection.fault, Clock):
            offset_ms, drift_ppm = fault.offset_ms, fault.drift_ppm
            await self._node_faults.set_clock(name, offset_ms=offset_ms, drift_ppm=drift_ppm, ttl_s=injection.ttl_s, by=injection.id)
        else:
            await self._node_faults.set_disk(name, _disk_settings(fault), ttl_s=injection.ttl_s, by=injection.id)

    async def take_over(self, injection: Injection) -> None:
        """Prepares to end a fault that another process started."""
        for name in injection.nodes:
            with suppress(Unavailable):
                await self._note_process(injection, name)

    async def _note_process(self, injection: Injection, name: str) -> None:
        await self._node_faults.state(name)  # If the node cannot have the fault, this fails while there is nothing to heal.
        self._before[injection.id, name] = await finish_in_thread(self._cluster.process, name)

    async def save_effects(self, injection: Injection, name: str) -> None:
        """Reads what a node has counted for a fault so far, because another fault may be about to end the node's process."""
        with suppress(Unavailable):
            process = await finish_in_thread(self._cluster.process, name)
            if process.state == "running" and process == self._before.get((injection.id, name)):
                self._saved[injection.id, name] = await self._node_faults.effects(name, by=injection.id)

    async def end(self, injection: Injection) -> None:
        for name in injection.nodes:
            if (before := self._before.pop((injection.id, name), None)) is not None:
                await self._end(injection, name, before)

    async def _end(self, injection: Injection, name: str, before: Process) -> None:
        is_clock = isinstance(injection.fault, Clock)
        counted = self._saved.pop((injection.id, name), None)
        has_survived = False
        with suppress(Unavailable):  # A node that is down restarts with healthy devices.
            latest = await self._node_faults.heal(name, disk=not is_clock, clock=is_clock, by=injection.id)
            has_survived = (await finish_in_thread(self._cluster.process, name)).identity in ("", before.identity)
            if has_survived:
                counted = latest
            if not injection.ends_itself:
                await self._restart_if_stopped(name)
        if has_survived or counted is not None:
            injection._add_effects(counted, EFFECTS[type(injection.fault)])
        else:
            injection.notes.append(f"the effects on {name} were not counted, because it was restarted or did not respond")

    async def _restart_if_stopped(self, name: str) -> None:
        after = await self._node_faults.state(name)
        # If a newer fault also stops the replica, the node is restarted when that fault ends.
        if not STOPPING & after.disk.keys():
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


async def restart_if_stopped(cluster: Target, name: str) -> bool:
    """Restarts a node whose process is running but whose replica stopped after a disk failure. Returns True if it was restarted."""
    process = await finish_in_thread(cluster.process, name)
    try:
        status = await finish_in_thread(cluster.status, name)
    except Unavailable:
        return False
    if not has_stopped(status):
        return False
    cluster.endings.stopped(name, process, status.ready_detail)
    await finish_in_thread(cluster.kill, name)
    await finish_in_thread(cluster.start, name)
    return True
