"""The leader's schedule for durable sagas: fires timers and deadlines, and offers runs to runners. It has no clock and does no I/O.

Invariant: everything here is derived from the log and from the runners' polls, and is repeated until the log shows its effect. An offer is
only a hint, because the claim in the log decides who runs. A waiting run costs nothing until its timer is due.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from enum import IntEnum
from heapq import heapify, heappop, heappush
from itertools import chain, count, islice

from quorate.transactions.coordinator.driver import HEARTBEAT_TIMEOUT_MS, ConnectedWorker
from quorate.transactions.coordinator.sagas.queues import ConnectedRunner, DeclinedRuns, ReadyRuns, Suspects
from quorate.transactions.coordinator.sagas.table import RunTable
from quorate.transactions.records import ACTIVE
from quorate.transactions.sagas.commands import LATE, LINGERING, Offer, PollResult, Wakeup
from quorate.transactions.sagas.records import SUSPECT_COUNT, Run, RunState, StepKind, StepState

REPEAT_MS = 2_000
"""The time after which an offer or a wakeup that has had no effect is repeated."""
CHECK_INTERVAL_MS = 500
"""The interval at which the runners that hold runs are checked for signs of life."""
LIMITED_GRACE_MS = 15_000
"""How much longer a lost runner keeps the runs of a saga with a concurrency limit. If it is only disconnected, their steps still run."""
WAKEUPS_MAX = 250
"""The maximum number of timers that one command fires."""
STALE_TIMERS_MAX = 1_000
"""The number of cancelled timers, beyond one for each live timer, at which the heap is rebuilt."""


class Timer(IntEnum):
    WAKEUP = 0
    DEADLINE = 1
    OFFER = 2
    THREADS = 3


class Timers:
    """At most one timer of each kind for each run."""

    def __init__(self) -> None:
        self.due_ms: dict[int, dict[str, int]] = {kind: {} for kind in Timer}
        """The due times on the monotonic clock, by kind and gid. Removing an entry cancels its timer."""
        self._heap: list[tuple[int, int, str]] = []

    def set(self, kind: int, gid: str, due_ms: int) -> None:
        self.due_ms[kind][gid] = due_ms
        heappush(self._heap, (due_ms, int(kind), gid))
        if len(self._heap) > 2 * sum(map(len, self.due_ms.values())) + STALE_TIMERS_MAX:
            self._heap = [(due_ms, int(kind), gid) for kind, timers in self.due_ms.items() for gid, due_ms in timers.items()]
            heapify(self._heap)

    @property
    def next_ms(self) -> int | None:
        """A time before which no timer is due."""
        return self._heap[0][0] if self._heap else None

    def pop_due(self, now_ms: int) -> Iterator[tuple[int, str]]:
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, kind, gid = heappop(self._heap)
            if self.due_ms[kind].get(gid) == due_ms:
                del self.due_ms[kind][gid]
                yield kind, gid


class Scheduler:
    """The schedule of one term. `workers` is the driver's table of connected processes."""

    def __init__(self, runs: RunTable, workers: Mapping[str, ConnectedWorker], now_ms: int) -> None:
        self._runs = runs
        self._workers = workers
        self._began_ms = self._checked_ms = now_ms
        self._inherited = set(runs.unfinished)
        """The gids from earlier terms, until the runners have had time to report their threads."""
        self._timers = Timers()
        self._runners: dict[str, ConnectedRunner] = {}
        self._runner_numbers = count()
        self._held: defaultdict[str, dict[str, None]] = defaultdict(dict)
        """The gids that the log assigns to each runner."""
        self._lost_ms: dict[str, int] = {}
        """The time at which each runner that holds runs was found to be lost."""
        self._ready = ReadyRuns()
        self._declined = DeclinedRuns(runs)
        self._suspects = Suspects(runs, self._runners, self._declined)

    def on_changed(self, old: Run | None, run: Run, now_ms: int, unix_ms: int) -> None:
        gid, due_ms = run.gid, self._timers.due_ms
        if old is not None and old.is_held:
            self._held[old.runner].pop(gid, None)
        if is_held := run.is_held:
            self._held[run.runner][gid] = None
        due_ms[Timer.OFFER].pop(gid, None)
        self._suspects.waiting.pop(gid, None)
        if run.state == RunState.READY:
            self._queue(run)
        else:
            self._ready.remove(run, is_active=is_held)
        if run.is_declined:
            self._declined.on_changed(run, self._runners.get(run.runner))
            self._queue_if_declined(run)
        elif self._declined.runners:
            self._declined.runners.pop(gid, None)
        # The wall clock is consulted once for each timer, and cannot add to its duration.
        if run.state != RunState.WAITING:
            due_ms[Timer.WAKEUP].pop(gid, None)
        elif gid not in due_ms[Timer.WAKEUP]:
            self._timers.set(Timer.WAKEUP, gid, now_ms + run.due_ms - max(unix_ms, run.since_ms))
        if run.awaits_threads:
            self._timers.set(Timer.THREADS, gid, now_ms)
        else:
            due_ms[Timer.THREADS].pop(gid, None)
        if run.decision != ACTIVE or not run.deadline_ms:
            due_ms[Timer.DEADLINE].pop(gid, None)
        elif gid not in due_ms[Timer.DEADLINE]:
            self._timers.set(Timer.DEADLINE, gid, now_ms + min(run.timeout_ms, run.deadline_ms - unix_ms))

    def _queue(self, run: Run) -> None:
        if run.lost_count and run.next_lost_count >= SUSPECT_COUNT:
            self._ready.remove(run, is_active=run.is_held)
            self._suspects.waiting.setdefault(run.gid, "")
        else:
            self._ready.add(run)
            # The cause of a failure may lie in the process, such as its configuration or its route to a database.
            self._notify((run.saga,), avoided=run.runner if run.reason else "")

    def _queue_if_declined(self, run: Run) -> None:
        if run.state == RunState.STUCK and run.is_declined and run.lost_count >= SUSPECT_COUNT:
            self._queue(run)

    def _notify(self, sagas: Collection[str], avoided: str = "") -> None:
        """Asks the runner that has waited longest to poll."""
        for runner in self._runners.values():
            if runner.is_listening and runner.id != avoided and runner.worker is not None and any(saga in runner.sagas for saga in sagas):
                runner.is_listening = False
                runner.worker.notify([])
                return
        if avoided:
            self._notify(sagas)

    def on_poll(
        self, id: str, sagas: Mapping[str, int], free_count: int, executing: Collection[str], now_ms: int, unix_ms: int
    ) -> PollResult:
        """Records a runner's heartbeat, and offers it runs. `executing` has the gids that it is executing or claiming."""
        runner = self._runners.pop(id) if id in self._runners else ConnectedRunner(id, next(self._runner_numbers))
        self._runners[id] = runner
        runner.sagas, runner.polled_ms, runner.worker = sagas, now_ms, self._workers.get(id.partition(".")[0])
        runner.executing = executing
        self._lost_ms.pop(id, None)
        held = [self._runs.unfinished[gid] for gid in self._held.get(id, ())]
        # The poll may be older than a claim, so a run that seems to have been dropped is offered only to this runner, which knows.
        offered = [run for run in held if run.gid not in executing and run.state == RunState.RUNNING][:free_count]
        for run in held:
            self._ready.remove(run, is_active=True)
            self._suspects.waiting.pop(run.gid, None)
            if run.gid not in executing and run.state == RunState.CANCELLING:
                self._abandon(run, now_ms)
        current = list(filter(None, map(self._runs.get, executing)))
        being_claimed = self._timers.due_ms[Timer.OFFER]
        suspect, is_reserved = self._suspects.choose(runner, [*current, *offered], being_claimed, unix_ms)
        # Declined runs have every other turn, because their number must not hold up the others.
        runner.is_turn_of_declined = not runner.is_turn_of_declined
        queues = [self._ready.in_turns(sagas, executing, now_ms), self._declined.untried(runner, being_claimed)]
        gids = chain(filter(None, [suspect]), *() if is_reserved else reversed(queues) if runner.is_turn_of_declined else queues)
        has_declined = False
        for gid in islice(gids, free_count - len(offered)):
            offered.append(run := self._runs.unfinished[gid])
            has_declined |= run.state == RunState.STUCK
            self._ready.remove(run, is_active=True)
            self._suspects.waiting.pop(gid, None)
            self._timers.set(Timer.OFFER, gid, now_ms + REPEAT_MS)
        backlog = self._ready.backlog(sagas)
        runner.is_listening = False
        self._notify(backlog)
        runner.is_listening = not backlog and not is_reserved
        revoked = [run.gid for run in current if (run.runner, run.state) != (id, RunState.RUNNING)]
        is_waited_for = is_reserved or has_declined or any(self._suspects.waiting_for(runner)) or self._ready.has_any(sagas)
        offers = (Offer(run.gid, run.epoch, run.sequence, sagas.get(run.saga, 0)) for run in offered)
        return PollResult([offer if offer.limit else offer[:-1] for offer in offers], revoked, is_waited_for)

    @property
    def next_ms(self) -> int | None:
        """The time at which `poll` must be called next, if there is one."""
        timer_ms, check_ms = self._timers.next_ms, self._checked_ms + CHECK_INTERVAL_MS
        return check_ms if self._held and (timer_ms is None or check_ms < timer_ms) else timer_ms

    def poll(self, now_ms: int) -> list[Wakeup]:
        """Takes the runs of lost runners back, and returns the wakeups that are due."""
        if now_ms >= self._checked_ms + CHECK_INTERVAL_MS:
            self._check_runners(now_ms)
        wakeups = []
        for kind, gid in islice(self._timers.pop_due(now_ms), WAKEUPS_MAX):
            run = self._runs.unfinished[gid]
            if kind == Timer.THREADS:
                if not self.is_lingering(gid, now_ms, prefixes=(LINGERING, LATE)):
                    wakeups.append(Wakeup(gid, 0, False))
                self._timers.set(kind, gid, now_ms + CHECK_INTERVAL_MS)
            elif kind != Timer.OFFER:
                wakeups.append(Wakeup(gid, run.epoch, kind == Timer.DEADLINE))
                self._timers.set(kind, gid, now_ms + REPEAT_MS)
            elif run.state == RunState.READY:
                self._queue(run)
            elif not run.is_held:
                self._ready.remove(run, is_active=False)
                self._queue_if_declined(run)
        return wakeups

    def _check_runners(self, now_ms: int) -> None:
        self._checked_ms = now_ms
        live = self.live_runners(now_ms)
        for id, gids in list(self._held.items()):
            if not gids:
                del self._held[id]
                self._lost_ms.pop(id, None)
            elif live is not None and id not in live:
                is_grace_over = now_ms - self._lost_ms.setdefault(id, now_ms) >= LIMITED_GRACE_MS
                for run in map(self._runs.unfinished.__getitem__, gids):
                    if is_grace_over or not run.is_limited:
                        self._abandon(run, now_ms)

    def _abandon(self, run: Run, now_ms: int) -> None:
        """Continues a run without its runner."""
        if run.state == RunState.CANCELLING:
            if run.gid not in self._timers.due_ms[Timer.WAKEUP]:
                self._timers.set(Timer.WAKEUP, run.gid, now_ms)
        elif run.gid not in self._timers.due_ms[Timer.OFFER]:
            self._queue(run)

    def is_lingering(self, gid: str, now_ms: int, *, prefixes: Collection[str] = (LINGERING,)) -> bool:
        """Returns True if a live runner reports a step of the run that is still running, or may not have found this leader yet."""
        if self.live_runners(now_ms) is not None:
            self._inherited.clear()
        elif gid in self._inherited:
            actions = (step for step in self._runs.unfinished[gid].steps if step.kind == StepKind.ACTION)
            if any(step.attempt_count > 1 or step.state not in (StepState.DONE, StepState.REFUSED) for step in actions):
                return True
        return any(prefix + gid in runner.executing for runner in self._runners.values() for prefix in prefixes)

    def held_runs(self) -> Iterator[Run]:
        return (self._runs.unfinished[gid] for gids in self._held.values() for gid in gids)

    def live_runners(self, now_ms: int) -> Mapping[str, ConnectedRunner] | None:
        """Returns the runners by id, or None until they have had time to find this leader."""
        for id, runner in list(self._runners.items()):
            worker = self._workers.get(id.partition(".")[0], runner.worker)
            if now_ms - runner.polled_ms >= HEARTBEAT_TIMEOUT_MS or (worker is not None and worker.is_gone(now_ms)):
                del self._runners[id]
        return self._runners if now_ms - self._began_ms >= HEARTBEAT_TIMEOUT_MS else None
