"""The leader's queues of runs that wait for a worker: the ready ones, those that may be killing their workers, and the declined ones.

Invariants:

- Sagas take turns, whatever their backlog.
- A run that has lost `ISOLATED_COUNT` workers in a row is executed alone, so that the next loss is its own fault.
- Each worker tries a declined run once.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from quorate.transactions.model.sagas.records import ISOLATED_COUNT, SUSPECT_COUNT, Run, RunState
from quorate.transactions.node.coordinator.driver import ConnectedWorker
from quorate.transactions.node.coordinator.sagas.table import RunTable

OVERDUE_MS = 5_000
"""The time without a turn after which a saga comes first, however many slots it has."""
PROBATION_MS, ISOLATION_MS = 10_000, 600_000
"""How long a suspect's step keeps other suspects away from its worker, and how long an isolated run keeps all other runs away."""
DRAIN_MS = 60_000
"""How long a worker's runs may have been executing if it is to be emptied. Waiting for longer ones would leave its other slots idle."""
EXAMINED_MAX = 500
"""The maximum number of declined runs that one poll examines."""


@dataclass(slots=True)
class ConnectedSagaWorker:
    id: str
    number: int
    sagas: Mapping[str, int] = frozendict()
    """The concurrency limit of each `Run.saga` that the worker offers, or 0 if it has none."""
    executing: Container[str] = ()
    """The gids in the last poll."""
    polled_ms: int = 0
    process: ConnectedWorker | None = None
    is_listening: bool = False
    """True if the worker must be notified of the next ready run. Otherwise, it has a reason to poll again anyway."""
    is_turn_of_declined: bool = False
    unexamined: list[str] = field(default_factory=list)
    """The rest of the worker's current pass over the declined runs."""


@dataclass(slots=True)
class SagaQueue:
    ready: OrderedDict[str, None] = field(default_factory=OrderedDict)
    active: set[str] = field(default_factory=set)
    """The gids that are held or have been offered."""
    served_ms: int = -OVERDUE_MS


class ReadyRuns:
    """The runs that any worker may take, by `Run.saga`."""

    def __init__(self) -> None:
        self._queues: defaultdict[str, SagaQueue] = defaultdict(SagaQueue)

    def add(self, run: Run) -> None:
        queue = self._queues[run.saga]
        queue.ready[run.gid] = None
        if run.is_held:  # The run of a lost worker keeps its place within the saga's limit, so it must not wait behind others.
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
    """The stuck runs that another worker might be able to continue, for example because it has another release of the application."""

    def __init__(self, runs: RunTable) -> None:
        self._runs = runs
        self.workers: dict[str, int] = {}
        """For each gid, a bit for the number of each worker that has declined the run since its last progress."""

    def on_changed(self, run: Run, worker: ConnectedSagaWorker | None) -> None:
        if run.state == RunState.STUCK:
            self.workers[run.gid] = self.workers.get(run.gid, 0) | (0 if worker is None else 1 << worker.number)
        elif run.state != RunState.RUNNING or run.sequence:
            self.workers.pop(run.gid, None)

    def untried(self, worker: ConnectedSagaWorker, being_claimed: Container[str]) -> Iterator[str]:
        """Continues the worker's pass over the runs, and yields those that it should try. `Suspects` offers the others."""
        if not worker.unexamined:
            worker.unexamined = list(self.workers)
        bit = 1 << worker.number
        for _ in range(min(len(worker.unexamined), EXAMINED_MAX)):
            if self.workers.get(gid := worker.unexamined.pop(), bit) & bit or gid in being_claimed:
                continue
            if (run := self._runs.unfinished[gid]).saga not in worker.sagas:
                self.workers[gid] |= bit  # The next passes skip the run faster.
            elif run.state == RunState.STUCK and run.lost_count < SUSPECT_COUNT and self.is_untried(run, worker):
                yield gid

    def is_untried(self, run: Run, worker: ConnectedSagaWorker) -> bool:
        return run.worker != worker.id and not self.workers[run.gid] >> worker.number & 1


class Suspects:
    """The runs that have lost several workers in a row. Most of them have only shared a process with the culprit."""

    def __init__(self, runs: RunTable, workers: Container[str], declined: DeclinedRuns) -> None:
        self._declined = declined
        self._runs = runs
        self._workers = workers
        self.waiting: dict[str, str] = {}
        """For each gid, the id of the worker that is being emptied for it, if there is one."""

    def waiting_for(self, worker: ConnectedSagaWorker) -> Iterator[Run]:
        runs = map(self._runs.unfinished.__getitem__, self.waiting)
        return (run for run in runs if run.saga in worker.sagas and (run.state != RunState.STUCK or self._declined.is_untried(run, worker)))

    def choose(
        self, worker: ConnectedSagaWorker, executing: Sequence[Run], being_claimed: Container[str], unix_ms: int
    ) -> tuple[str, bool]:
        """Returns the gid of a suspect to offer, if there is one, and whether the worker must take no other runs."""
        has_suspect = has_long_run = False
        for run in executing:
            if run.gid in being_claimed:
                lost_count, age_ms = run.next_lost_count, 0
            else:
                lost_count, age_ms = run.lost_count if run.is_held and run.worker == worker.id else 0, abs(unix_ms - run.since_ms)
            if lost_count >= ISOLATED_COUNT and age_ms < ISOLATION_MS:
                return "", True
            has_suspect |= lost_count >= SUSPECT_COUNT and age_ms < PROBATION_MS
            has_long_run |= age_ms >= DRAIN_MS
        for run in self.waiting_for(worker):
            gid, emptied = run.gid, self.waiting[run.gid]
            if run.next_lost_count < ISOLATED_COUNT:
                if not has_suspect and run not in executing:
                    return gid, False
            elif not executing:
                return gid, True
            elif emptied == worker.id or emptied not in self._workers:
                self.waiting[gid] = "" if has_long_run else worker.id
                if not has_long_run:
                    return "", True
        return "", False
