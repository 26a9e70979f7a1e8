"""Decides on the leader which commands of runs have to wait while storage is full. Nothing here is replicated.

Invariants:

- A step's result is never refused, because its work has been done. A step that is likely to need space is refused before it begins.
- Runs free their space only by ending, and may need more in order to end. A bounded overdraft therefore lets some of them continue.
"""

from contextlib import suppress
from typing import Any, NamedTuple

from msgpack import unpackb

from quorate.transactions.model.commands import Command
from quorate.transactions.model.encoding import MALFORMED, STAMP, row_reader
from quorate.transactions.model.records import BRANCH_BYTES_MAX
from quorate.transactions.model.sagas.commands import Event, EventKind
from quorate.transactions.model.sagas.records import JoinedAction, Run, RunState
from quorate.transactions.node.coordinator.sagas.table import RunTable, memory_bytes

SMALL_BYTES = 1_024
"""The size up to which a value is accepted while storage is full, so that runs with ordinary values are not held up."""
OVERDRAFT_BYTES = 4 << 20
"""How much runs may grow in total beyond the quota. After that, one run at a time continues as a last resort, up to twice this size."""
STALLED_MS = 60_000
"""How long the last resort can wait for a timer, a signal or a worker before another run takes its place."""
APPLIED_MS = 5_000
"""The time within which an admitted signal is expected to have been applied."""
LARGE_STEPS_MAX = 10_000
"""The maximum number of remembered names. The name of a recorded value can differ in each run."""

_read_event = row_reader(Event)
_SIGNALS = Command.SIGNAL_RUN, Command.SEND_SIGNAL, Command.SIGNAL_RUN_ONCE


class Grant(NamedTuple):
    first_bytes: int
    """The size of the run when it began to use the overdraft."""
    at_ms: int


class Space:
    def __init__(self) -> None:
        self._large_steps: set[tuple[str, str]] = set()
        """The sagas and names of the steps that have returned a large result while storage was short."""
        self._exceeded_count = 0
        self._grants: dict[str, Grant] = {}
        """The gids that use the overdraft."""
        self._last_resort = ""

    def is_needed(self, runs: RunTable, row: Any) -> bool:
        """Returns True if a decoded command lets a run grow considerably."""
        if row[0] in _SIGNALS:
            return len(row[3]) > SMALL_BYTES
        if row[0] == Command.JOIN_RUN:
            action = JoinedAction(*row[2])
            return len(action.arguments) > SMALL_BYTES and not action.is_tried
        if row[0] != Command.ADVANCE_RUN or (run := runs.unfinished.get(row[1])) is None:
            return False
        for event in map(_read_event, row[5]):
            is_large = len(event.data) > SMALL_BYTES
            if event.kind == EventKind.RETURNED and is_large and run.pending is not None:
                if len(self._large_steps) >= LARGE_STEPS_MAX:
                    self._large_steps.clear()
                self._large_steps.add((run.saga, run.pending.name))
            elif event.kind in (EventKind.ACTION, EventKind.RECORD):
                return (is_large and event.step_index == len(run.steps)) or (run.saga, event.text) in self._large_steps
            elif event.kind == EventKind.CHILDREN:
                return True
            elif event.kind in (EventKind.FINISH, EventKind.RESTART):
                return len(event.data) > SMALL_BYTES + run.value_bytes
        return False

    def grants_overdraft(self, runs: RunTable, command: bytes, exceeded_count: int, unix_ms: int) -> bool:
        """Returns True if a command that needs space may exceed the quota. Each shortage has a new overdraft."""
        run = None
        with suppress(*MALFORMED, LookupError):
            row = unpackb(command[STAMP.size :])
            run = runs.find(row[1]) if row[0] in (Command.ADVANCE_RUN, Command.JOIN_RUN, *_SIGNALS) else None
        if run is None:
            return False
        if exceeded_count != self._exceeded_count:
            self._exceeded_count, self._grants = exceeded_count, {}
        # Half of the overdraft is kept for the runs that already use it, because they are closer to their end.
        if (used_bytes := self._used_bytes(runs, unix_ms)) >= OVERDRAFT_BYTES // (1 if run.gid in self._grants else 2):
            holder = runs.get(self._last_resort) if self._last_resort in self._grants else None
            if holder is not None and holder is not run and (used_bytes >= 2 * OVERDRAFT_BYTES or not _is_stalled(holder, unix_ms)):
                return False
            self._last_resort = run.gid
        self._grants.setdefault(run.gid, Grant(memory_bytes(run), unix_ms))
        return True

    def _used_bytes(self, runs: RunTable, unix_ms: int) -> int:
        """Drops the runs that have given their space back. Each of the others counts with at least one value, which may be on its way."""
        used_bytes = 0
        for gid, grant in list(self._grants.items()):
            run = runs.get(gid)
            growth_bytes = 0 if run is None else memory_bytes(run) - grant.first_bytes
            may_grow = run is not None and (run.is_held or (run.state != RunState.ENDED and abs(unix_ms - grant.at_ms) < APPLIED_MS))
            if growth_bytes <= SMALL_BYTES and not may_grow:
                del self._grants[gid]
            else:
                used_bytes += max(growth_bytes, BRANCH_BYTES_MAX)
        return used_bytes


def _is_stalled(run: Run, unix_ms: int) -> bool:
    is_idle = run.state != RunState.RUNNING and abs(unix_ms - run.since_ms) >= STALLED_MS
    return is_idle or run.is_failing or run.state in (RunState.STUCK, RunState.ENDED)
