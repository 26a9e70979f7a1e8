"""Switches for chaos runs, served only where the configuration says `faults.admin`: a bad disk, a bad clock, a crash.

The rules: a fault with a time to live ends by itself, in this node, also when the process that set it has ended. What is set later replaces
what was set before, with its time to live. A fault that was set with an id can be ended alone, and nothing that was set after it.
"""

import asyncio
from collections.abc import Callable
from dataclasses import asdict, fields
from random import Random

from quorate.clock import SkewedClock
from quorate.cluster.config.settings import FaultConfig
from quorate.cluster.node.process.termination import kill_self
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.wire.needs import OPERATOR, audited
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.errors import BadRequest
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles

TTL_MS_MAX = 3_600_000
"""As the fault proxy has it."""
STALL_MS_MAX = 10_000
REPLY_S = 0.02
"""Between the reply of a crash and the crash: the loop has to write it."""


def fault_injection(settings: FaultConfig, clock: SkewedClock) -> tuple[FaultyFiles | None, dict[str, Method]]:
    """Returns the file layer and the methods that the `faults` section of a node's configuration switches on."""
    # With the faulty layer, what is not synced stays in memory: kill -9 then loses what a power cut would.
    files = FaultyFiles(RealFiles()) if settings.files else None
    return files, FaultService(clock, files).methods() if settings.admin else {}


class _Expiry:
    """Ends one fault when its time is over."""

    def __init__(self) -> None:
        self._timer: asyncio.TimerHandle | None = None
        self.by = ""
        """The id of the fault that was set last."""

    def after(self, ttl_ms: int, end: Callable[[], None], by: str = "") -> None:
        """In place of the one before. 0: never."""
        if not 0 <= ttl_ms <= TTL_MS_MAX:
            raise BadRequest(f"ttl_ms is 0 (until it is changed) to {TTL_MS_MAX}, not {ttl_ms}")
        if self._timer is not None:
            self._timer.cancel()
        self.by = by
        self._timer = asyncio.get_running_loop().call_later(ttl_ms / 1000, end) if ttl_ms else None

    @property
    def left_ms(self) -> int:
        """0 if nothing is to be ended, or without a time."""
        if self._timer is None or self._timer.cancelled():
            return 0
        return max(0, round((self._timer.when() - asyncio.get_running_loop().time()) * 1000))


class FaultService:
    """`fault_disk` sets the disk's faults, `fault_clock` moves the clock, `fault_heal` puts them right, `fault_status` reports both,
    `fault_crash` ends the process as a power cut would."""

    def __init__(self, clock: SkewedClock, files: FaultyFiles | None, kill: Callable[[], None] = kill_self) -> None:
        self._skewed_clock = clock
        self._faulty_files = files
        self._kill = kill
        self._disk_expiry, self._clock_expiry = _Expiry(), _Expiry()

    def methods(self) -> dict[str, Method]:
        return {
            "fault_disk": Method(self._disk, (dict, int, str), audited("fault: disk")),
            "fault_clock": Method(self._clock, (int, int, int, str), audited("fault: clock")),
            "fault_heal": Method(self._heal, (bool, bool, str), audited("fault: heal")),
            "fault_status": Method(self._status, (), OPERATOR),
            "fault_crash": Method(self._crash, (bool, int, int), audited("fault: crash")),
        }

    @property
    def _files(self) -> FaultyFiles:
        files = self._faulty_files
        if files is None:
            raise BadRequest("this node's files cannot fail: start it with faults.files = true")
        return files

    def _disk(self, connection: ServerConnection, id: int, wanted: dict[str, object], ttl_ms: int, by: str) -> None:
        """All faults at once: those not named are off. See cluster.storage.faulty.Faults."""
        files = self._files
        known = {field.name for field in fields(Faults)}
        for name, value in wanted.items():
            if name not in known:
                raise BadRequest(f"no disk fault {name!r}; known: {', '.join(sorted(known))}")
            if value is not None and not isinstance(value, int):
                raise BadRequest(f"disk fault {name} takes a number, not {value!r}")
        self._disk_expiry.after(ttl_ms, self._heal_disk, by)
        files.faults = Faults(**wanted)  # type: ignore[arg-type]  # names and types are checked above
        connection.reply(id, None)

    def _heal_disk(self) -> None:
        if self._faulty_files is not None:
            self._faulty_files.faults = Faults()

    def _clock(self, connection: ServerConnection, id: int, offset_ms: int, drift_ppm: int, ttl_ms: int, by: str) -> None:
        """From now on so far ahead of the true time, and fast (positive) or slow by so many parts per million."""
        clock = self._skewed_clock
        self._clock_expiry.after(ttl_ms, clock.skew, by)
        clock.skew(offset_ms=offset_ms, drift_ppm=drift_ppm)
        connection.reply(id, None)

    def _heal(self, connection: ServerConnection, id: int, disk: bool, clock: bool, by: str) -> None:
        """`by`: only if that fault was set last; empty: whichever it was."""
        if disk and by in ("", self._disk_expiry.by):
            self._disk_expiry.after(0, self._heal_disk)
            self._heal_disk()
        if clock and by in ("", self._clock_expiry.by):
            self._clock_expiry.after(0, self._skewed_clock.skew)
            self._skewed_clock.skew()
        connection.reply(id, None)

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
                "suffered": {} if files is None else asdict(files.suffered),
                "unsynced_bytes": 0 if files is None else files.unsynced_bytes,
                "clock_offset_ms": clock.offset_ms,
                "clock_drift_ppm": clock.drift_ppm,
                "clock_ends_in_ms": self._clock_expiry.left_ms if clock.offset_ms or clock.drift_ppm else 0,
            },
        )

    def _crash(self, connection: ServerConnection, id: int, torn: bool, seed: int, stall_ms: int) -> None:
        """The disk stalls for so long, so that there is something to lose; then the process ends at once. What was not synced is lost;
        `torn`: all but the end of the last write, which the seed cuts. The answer says how many bytes were not synced."""
        if not 0 <= stall_ms <= STALL_MS_MAX:
            raise BadRequest(f"stall_ms is 0 to {STALL_MS_MAX}, not {stall_ms}")
        files, loop = self._files, asyncio.get_running_loop()
        self._disk_expiry.after(0, self._heal_disk)
        files.faults = Faults(stall=True)

        def end() -> None:
            # Nobody may sync what is lost here: the lock is held until the process is gone.
            with files.lock:
                if torn:
                    files.cut_short(Random(seed))
                self._kill()

        def reply() -> None:
            connection.reply(id, {"unsynced_bytes": files.unsynced_bytes})
            loop.call_later(REPLY_S, end)

        loop.call_later(stall_ms / 1000, reply)
