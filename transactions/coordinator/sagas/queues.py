"""The leader's queues of runs that wait for a runner: the ready ones, those that may be killing their runners, and the declined ones.

Invariants:

- Sagas take turns, whatever their backlog.
- A run that has lost `ISOLATED_COUNT` runners in a row is executed alone, so that the next loss is its own fault.
- Each runner tries a declined run once.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from quorate.transactions.coordinator.driver import ConnectedWorker
from quorate.transactions.coordinator.sagas.table import RunTable
from quorate.transactions.sagas.records import ISOLATED_COUNT, SUSPECT_COUNT, Run, RunState

OVERDUE_MS = 5_000
"""The time without a turn after which a saga comes first, however many slots it has."""
PROBATION_MS, ISOLATION_MS = 10_000, 600_000
"""How long a suspect's step keeps other suspects away from its runner, and how long an isolated run keeps all other runs away."""
DRAIN_MS = 60_000
"""How long a runner's runs may have been executing if it is to be emptied. Waiting for longer ones would leave its other slots idle."""
EXAMINED_MAX = 500
"""The maximum number of declined runs that one poll examines."""


@dataclass(slots=True)
class ConnectedRunner:
    id: str
    number: int
    sagas: Mapping[str, int] = field(default_factory=dict)
    """The concurrency limit of each `Run.saga` that the runner offers, or 0 if it has none."""
    executing: Container[str] = ()
    """The gids in the last poll."""
    polled_ms: int = 0
    worker: ConnectedWorker | None = None
    is_listening: bool = False
    """True if the runner must be notified of the next ready run. Otherwise, it has a reason to poll again anyway."""
    is_turn_of_declined: bool = False
    unexamined: list[str] = field(default_factory=list)
    """The rest of the runner's current pass over the declined runs."""


@dataclass(slots=True)
class SagaQueue:
    ready: OrderedDict[str, None] = field(default_factory=OrderedDict)
    active: set[str] = field(default_factory=set)
    """The gids that are held or have been offered."""
    served_ms: int = -OVERDUE_MS


class ReadyRuns:
    """The runs that any runner may take, by `Run.saga`."""

    def __init__(self) -> None:
        self._queues: defaultdict[str, SagaQueue] = defaultdict(SagaQueue)

    def add(self, run: Run) -> None:
        queue = self._queues[run.saga]
        queue.ready[run.gid] = None
        if run.is_held:  # The run of a lost runner keeps its place within the saga's limit, so it must not wait behind others.
            queue.ready.move_to_end(run.gid, last=False)
        else:
            queue.active.discard(run.gid)

    def remove(self, run: Run, *, is_active: bool) -> None:
        queue = self._queues[run.saga]
        queue.ready.pop(run.gid, None)
        (queue.active.add if is_active else queue.active.discard)(run.gid)

    def has_any(self, sagas: Iterable[str]) -> bool:
        return any(saga in self._queues and self._queues[saga].ready for saga in sagas)

    def backlog(self, sagas: Mapping[str, int]) -> list[str]:
        """Returns the sagas that have a run to offer."""
        return [saga for saga, limit in sagas.items() if saga in self._queues and self._next(saga, limit, ())]

    def in_turns(self, sagas: Mapping[str, int], excluded: Container[str], now_ms: int) -> Iterator[str]:
        """Yields the gids to offer. The caller removes each before it takes the next."""

        def rank(saga: str) -> tuple[int, int]:
            # A simple rotation would let a saga with slow steps collect all slots.
            queue = self._queues[saga]
            return -1 if now_ms - queue.served_ms >= OVERDUE_MS else len(queue.active), queue.served_ms

        waiting = self.backlog(sagas)
        while waiting:
            saga = min(waiting, key=rank)
            if gid := self._next(saga, sagas[saga], excluded):
                self._queues[saga].served_ms = now_ms
                yield gid
            else:
                waiting.remove(saga)

    def _next(self, saga: str, limit: int, excluded: Container[str]) -> str:
        queue = self._queues[saga]
        gid = next((gid for gid in queue.ready if gid not in excluded), "")
        if limit and gid and gid not in queue.active:
            prefix = saga.rpartition("/")[0] + "/"
            if sum(len(each.active) for name, each in self._queues.items() if name.startswith(prefix)) >= limit:
                return ""
        return gid


class DeclinedRuns:
    """The stuck runs that another runner might be able to continue, for example because it has another release of the application."""

    def __init__(self, runs: RunTable) -> None:
        self._runs = runs
        self.runners: dict[str, int] = {}
        """For each gid, a bit for the number of each runner that has declined the run since its last progress."""

    def on_changed(self, run: Run, runner: ConnectedRunner | None) -> None:
        if run.state == RunState.STUCK:
            self.runners[run.gid] = self.runners.get(run.gid, 0) | (0 if runner is None else 1 << runner.number)
        elif run.state != RunState.RUNNING or run.sequence:
            self.runners.pop(run.gid, None)

    def untried(self, runner: ConnectedRunner, being_claimed: Container[str]) -> Iterator[str]:
        """Continues the runner's pass over the runs, and yields those that it should try. `Suspects` offers the others."""
        if not runner.unexamined:
            runner.unexamined = list(self.runners)
        bit = 1 << runner.number
        for _ in range(min(len(runner.unexamined), EXAMINED_MAX)):
            if self.runners.get(gid := runner.unexamined.pop(), bit) & bit or gid in being_claimed:
                continue
            if (run := self._runs.unfinished[gid]).saga not in runner.sagas:
                self.runners[gid] |= bit  # The next passes skip the run faster.
            elif run.state == RunState.STUCK and run.lost_count < SUSPECT_COUNT and self.is_untried(run, runner):
                yield gid

    def is_untried(self, run: Run, runner: ConnectedRunner) -> bool:
        return run.runner != runner.id and not self.runners[run.gid] >> runner.number & 1


class Suspects:
    """The runs that have lost several runners in a row. Most of them have only shared a process with the culprit."""

    def __init__(self, runs: RunTable, runners: Container[str], declined: DeclinedRuns) -> None:
        self._declined = declined
        self._runs = runs
        self._runners = runners
        self.waiting: dict[str, str] = {}
        """For each gid, the id of the runner that is being emptied for it, if there is one."""

    def waiting_for(self, runner: ConnectedRunner) -> Iterator[Run]:
        runs = map(self._runs.unfinished.__getitem__, self.waiting)
        return (run for run in runs if run.saga in runner.sagas and (run.state != RunState.STUCK or self._declined.is_untried(run, runner)))

    def choose(self, runner: ConnectedRunner, executing: Sequence[Run], being_claimed: Container[str], unix_ms: int) -> tuple[str, bool]:
        """Returns the gid of a suspect to offer, if there is one, and whether the runner must take no other runs."""
        has_suspect = has_long_run = False
        for run in executing:
            if run.gid in being_claimed:
                lost_count, age_ms = run.next_lost_count, 0
            else:
                lost_count, age_ms = run.lost_count if run.is_held and run.runner == runner.id else 0, abs(unix_ms - run.since_ms)
            if lost_count >= ISOLATED_COUNT and age_ms < ISOLATION_MS:
                return "", True
            has_suspect |= lost_count >= SUSPECT_COUNT and age_ms < PROBATION_MS
            has_long_run |= age_ms >= DRAIN_MS
        for run in self.waiting_for(runner):
            gid, emptied = run.gid, self.waiting[run.gid]
            if run.next_lost_count < ISOLATED_COUNT:
                if not has_suspect and run not in executing:
                    return gid, False
            elif not executing:
                return gid, True
            elif emptied == runner.id or emptied not in self._runners:
                self.waiting[gid] = "" if has_long_run else runner.id
                if not has_long_run:
                    return "", True
        return "", False
