"""The RPC methods that chaos runs use to inject disk faults, clock faults and crashes. They are available only if `faults.admin` is set.
The method that lists the active faults is also available with `faults.proxy` alone.

A fault with a TTL is healed by the node itself, even if the process that injected the fault has exited. A new fault replaces the previous
fault of the same kind, including its TTL. A request to heal a fault can specify the fault's ID, so that it does not heal a newer fault by
accident.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, fields, replace
from random import Random

from quorate.clock import SkewedClock
from quorate.cluster.client.faults import CLOCK, DISK, FAULTS_METHOD, PERIODS_MAX, ActiveFault, FaultPeriod, NodeFaultReport
from quorate.cluster.node.process.termination import kill_self
from quorate.cluster.node.wiring import WiredNode
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import OPERATOR, audited
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest
from quorate.testkit.node_faults.active_faults import clock_effects, disk_effects, query_proxy
from quorate.testkit.node_faults.corrupt_state import state_fault_methods
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles

TTL_MS_MAX = 3_600_000
"""The maximum TTL of a fault. The fault proxy has the same limit."""
STALL_MS_MAX = 10_000
ROUNDING_MS = 1
"""The offset that rounding alone gives a drifting clock."""
ENDED_KEPT = 1_000
"""The number of ended faults whose effects are remembered for each device."""
REPLY_S = 0.02
"""The delay between responding to a crash request and crashing, so that the event loop can write the response."""


def fault_injection(node: WiredNode) -> tuple[FaultyFiles | None, dict[str, Method]]:
    """Returns the file layer and the RPC methods that the `faults` section of a node's configuration enables."""
    settings = node.config.faults
    # FaultyFiles keeps unsynced data in memory, so kill -9 loses the same data as a power failure.
    files = FaultyFiles(RealFiles()) if settings.files else None
    service = FaultService(node.clock, files)

    async def report() -> object:
        links = await query_proxy(node.fault_proxy) if node.fault_proxy else NodeFaultReport()
        own = service.report(node.name) if settings.admin else NodeFaultReport()
        active, checked, periods = links.active + own.active, links.checked + own.checked, links.periods + own.periods
        return asdict(replace(links, active=active, checked=checked, periods=periods, proxy=node.fault_proxy or ""))

    methods = {FAULTS_METHOD: Method(lambda connection, id: node.answer(connection, id, report()), (), OPERATOR)}
    return files, methods | service.methods() | state_fault_methods(node.replica) if settings.admin else methods


class _Expiry:
    """Heals a device's fault when its TTL expires, and records the fault's effects whenever it expires, is healed or is replaced."""

    def __init__(self, describe: Callable[[], Iterable[str]]) -> None:
        self._describe = describe
        self._began_s = 0.0
        self._past: deque[tuple[str, float, float]] = deque(maxlen=PERIODS_MAX)
        """The description, the start and the end of each recently ended fault."""
        self._timer: asyncio.TimerHandle | None = None
        self.fault_id = ""
        """The ID of the most recently injected fault."""
        self._measure: Callable[[], dict[str, int]] | None = None
        self.effects: dict[str, dict[str, int]] = {}
        """The effects of the recently ended faults, by ID."""

    def after(self, ttl_ms: int, end: Callable[[], None], fault_id: str = "", measure: Callable[[], dict[str, int]] | None = None) -> None:
        """Schedules the callback (`end`) to run after `ttl_ms`, and cancels any callback that was scheduled earlier. A TTL of 0 means that
        the fault never expires. `measure` returns the effects that the fault has had.
        """
        if not 0 <= ttl_ms <= TTL_MS_MAX:
            raise BadRequest(f"ttl_ms must be from 0 (no expiry) to {TTL_MS_MAX}, got {ttl_ms}")
        if self._timer is not None:
            self._timer.cancel()
        now_s = asyncio.get_running_loop().time()
        if self.text:
            self._past.append((self.text, self._began_s, now_s))
        self._began_s = now_s
        if self._measure is not None:
            self.effects[self.fault_id] = self._measure()
            if len(self.effects) > ENDED_KEPT:
                del self.effects[next(iter(self.effects))]
        self.fault_id, self._measure = fault_id, measure
        self._timer = asyncio.get_running_loop().call_later(ttl_ms / 1000, self.end_now, end) if ttl_ms else None

    @property
    def text(self) -> str:
        """What the device's fault does, or an empty string if it has none."""
        return " and ".join(self._describe())

    def periods(self, kind: str, node: str) -> Iterator[FaultPeriod]:
        """Yields the recently ended faults and the active one. `kind` names the device."""
        now_s, label, subject = asyncio.get_running_loop().time(), f"{kind} {node}", f"the {kind} of {node}"
        for text, began_s, ended_s in self._past:
            yield FaultPeriod(kind, label, f"{subject} {text}", round((now_s - began_s) * 1000), round((now_s - ended_s) * 1000))
        if self.text:
            yield FaultPeriod(kind, label, f"{subject} {self.text}", round((now_s - self._began_s) * 1000))

    def effects_of(self, fault_id: str) -> dict[str, int]:
        return self._measure() if self._measure is not None and fault_id == self.fault_id else self.effects.get(fault_id, {})

    def end_now(self, end: Callable[[], None]) -> None:
        self.after(0, end)
        end()

    @property
    def left_ms(self) -> int:
        """The time until the fault expires, or 0 if there is no fault or it has no TTL."""
        if self._timer is None or self._timer.cancelled():
            return 0
        return max(0, round((self._timer.when() - asyncio.get_running_loop().time()) * 1000))


class FaultService:
    """The fault injection methods of a node.

    `fault_disk` sets the disk faults, `fault_clock` skews the clock, `fault_heal` clears faults, and `fault_status` reports them.
    `fault_crash` kills the process as a power failure would.
    """

    def __init__(self, clock: SkewedClock, files: FaultyFiles | None, kill: Callable[[], None] = kill_self) -> None:
        self._skewed_clock = clock
        self._faulty_files = files
        self._kill = kill
        self._disk_expiry = _Expiry(lambda: disk_effects(files.faults) if files is not None else ())
        self._clock_expiry = _Expiry(lambda: clock_effects(clock))

    def methods(self) -> dict[str, Method]:
        return {
            "fault_disk": Method(self._disk, (dict, int, str), audited("fault: disk")),
            "fault_clock": Method(self._clock, (int, int, int, str), audited("fault: clock")),
            "fault_heal": Method(self._heal, (bool, bool, str), audited("fault: heal")),
            "fault_status": Method(self._status, (), OPERATOR),
            "fault_effects": Method(self._effects, (str,), OPERATOR),
            "fault_crash": Method(self._crash, (bool, int, int), audited("fault: crash")),
        }

    def report(self, node: str) -> NodeFaultReport:
        """Describes the active disk and clock faults of this node, whose name is `node`."""
        devices = {CLOCK: self._clock_expiry} | ({DISK: self._disk_expiry} if self._faulty_files is not None else {})
        active = [
            ActiveFault(kind, expiry.fault_id, f"the {kind} of {node} {expiry.text}", expiry.left_ms or None)
            for kind, expiry in devices.items()
            if expiry.text
        ]
        periods = [period for kind, expiry in devices.items() for period in expiry.periods(kind, node)]
        return NodeFaultReport(tuple(active), tuple(devices), periods=tuple(periods))

    @property
    def _files(self) -> FaultyFiles:
        files = self._faulty_files
        if files is None:
            raise BadRequest("disk fault injection is disabled on this node: start it with faults.files = true")
        return files

    def _disk(self, connection: ServerConnection, id: int, requested: dict[str, object], ttl_ms: int, fault_id: str) -> None:
        """Replaces the active disk faults with the requested faults. The keys of `requested` are field names of `Faults`, and omitted
        faults are turned off.
        """
        files = self._files
        known = {field.name for field in fields(Faults)}
        for name, value in requested.items():
            if name not in known:
                raise BadRequest(f"unknown disk fault {name!r}; known faults: {', '.join(sorted(known))}")
            if value is not None and not isinstance(value, int):
                raise BadRequest(f"the value of the disk fault {name!r} must be a number, got {value!r}")
        before = Counter(asdict(files.fault_counts))
        self._disk_expiry.after(ttl_ms, self._heal_disk, fault_id, lambda: dict(Counter(asdict(files.fault_counts)) - before))
        files.faults = Faults(**requested)  # type: ignore[arg-type]  # The names and types are checked above.
        connection.reply(id, None)

    def _heal_disk(self) -> None:
        if self._faulty_files is not None:
            self._faulty_files.faults = Faults()

    def _clock(self, connection: ServerConnection, id: int, offset_ms: int, drift_ppm: int, ttl_ms: int, fault_id: str) -> None:
        """Skews the clock. `offset_ms` sets the clock ahead of the true time.

        `drift_ppm` changes the clock's rate, in parts per million. A positive value makes the clock run fast, and a negative value makes it
        run slow.
        """
        clock = self._skewed_clock
        self._clock_expiry.after(
            ttl_ms, clock.skew, fault_id, lambda: {"skewed": 1} if offset_ms or abs(clock.offset_ms) > ROUNDING_MS else {}
        )
        clock.skew(offset_ms=offset_ms, drift_ppm=drift_ppm)
        connection.reply(id, None)

    def _heal(self, connection: ServerConnection, id: int, disk: bool, clock: bool, fault_id: str) -> None:
        """Heals the disk, the clock or both. If `fault_id` is not empty, a fault is healed only if it has that ID.

        The response contains the nonzero effects of the fault with that ID, even if it has ended earlier.
        """
        effects: dict[str, int] = {}
        for is_chosen, expiry, end in ((disk, self._disk_expiry, self._heal_disk), (clock, self._clock_expiry, self._skewed_clock.skew)):
            if is_chosen:
                if fault_id in ("", expiry.fault_id):
                    expiry.end_now(end)
                effects |= expiry.effects.get(fault_id, {})
        connection.reply(id, effects)

    def _effects(self, connection: ServerConnection, id: int, fault_id: str) -> None:
        """Responds with the nonzero effects that an active or recently ended fault has had."""
        connection.reply(id, self._disk_expiry.effects_of(fault_id) | self._clock_expiry.effects_of(fault_id))

    def _status(self, connection: ServerConnection, id: int) -> None:
        files, clock = self._faulty_files, self._skewed_clock
        none = asdict(Faults())
        disk = {} if files is None else {name: value for name, value in asdict(files.faults).items() if value != none[name]}
        connection.reply(
            id,
            {
                "files": files is not None,
                "disk": disk,
                "disk_ends_in_ms": self._disk_expiry.left_ms if disk else 0,
                "suffered": {} if files is None else asdict(files.fault_counts),
                "unsynced_bytes": 0 if files is None else files.unsynced_bytes,
                "clock_offset_ms": clock.offset_ms,
                "clock_drift_ppm": clock.drift_ppm,
                "clock_ends_in_ms": self._clock_expiry.left_ms if clock.offset_ms or clock.drift_ppm else 0,
            },
        )

    def _crash(self, connection: ServerConnection, id: int, torn: bool, seed: int, stall_ms: int) -> None:
        """Stalls the disk for `stall_ms` so that unsynced data accumulates, and then kills the process.

        By default, all unsynced data is lost. If `torn` is true, only the end of the last write is lost, and `seed` determines where that
        write is cut off. The response contains the number of unsynced bytes.
        """
        if not 0 <= stall_ms <= STALL_MS_MAX:
            raise BadRequest(f"stall_ms must be from 0 to {STALL_MS_MAX}, got {stall_ms}")
        files, loop = self._files, asyncio.get_running_loop()
        self._disk_expiry.after(0, self._heal_disk)
        files.faults = Faults(stall=True)

        def end() -> None:
            # Hold the lock until the process is dead, so that no other thread syncs the data that should be lost.
            with files.lock:
                if torn:
                    files.cut_short(Random(seed))
                self._kill()

        def reply() -> None:
            connection.reply(id, {"unsynced_bytes": files.unsynced_bytes})
            loop.call_later(REPLY_S, end)

        loop.call_later(stall_ms / 1000, reply)
