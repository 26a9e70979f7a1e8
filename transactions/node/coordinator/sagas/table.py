"""The runs of durable sagas in one replica, with their indexes and counts.

Invariant: a run leaves the table only after it has ended and its retention has expired or an operator has cut it short.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from heapq import heappop, heappush, nsmallest

from quorate.steps import Steps
from quorate.transactions.model.encoding import slices
from quorate.transactions.model.owners import names_action
from quorate.transactions.model.records import COMMITTED
from quorate.transactions.model.sagas.commands import DeclaredSaga, ListRuns
from quorate.transactions.model.sagas.records import DEFAULT_RETENTION_MS, Run, RunState, StepKind, digests_in
from quorate.transactions.node.coordinator.digests import START_DAY_COUNT, Digests

RUN_BYTES, STEP_BYTES = 1_000, 400
"""The memory overhead of one run, and that of one step or signal, without their values."""
DECLARED_MAX = 10_000
"""The maximum number of stored declarations. The oldest is dropped, and is sent again if a worker still has it."""
PAGE_COUNT = 200
"""The maximum number of runs in one response. Each can have two long error messages."""
SHORT_JOURNAL_COUNT = 10
"""The number of steps up to which a whole slice of journals is searched without a pause."""


class RunTable:
    def __init__(self) -> None:
        self.unfinished: dict[str, Run] = {}
        self.ended: dict[str, Run] = {}
        self.memory_bytes = 0
        self.counts: Counter[tuple[str, int, bool]] = Counter()
        """The number of unfinished runs by `Run.saga`, state and `Run.is_failing`."""
        self.on_changed: Callable[[Run | None, Run], None] | None = None
        """The callback that receives the old and the new record of a run. Only the leader sets it."""
        self.has_workflows = False
        """True once a log of `WORKFLOW_VERSION` has stored a run. Older releases cannot read the table from then on."""
        self.is_strict = False
        """True once a log of `STRICT_VERSION` has stored a run."""
        self.digests = Digests()
        self.declared: dict[str, DeclaredSaga] = {}
        """The sagas that workers have declared, by `Run.saga` and in the order of their latest declarations."""
        self.families: dict[str, dict[str, None]] = {}
        """The gids of the unfinished children, by `Run.parent`."""
        self.unreported_counts: Counter[str] = Counter()
        """For each family, the number of those that are not prepared."""
        self._gids: dict[str, str] = {}
        self._expiries: list[tuple[int, str]] = []

    def __len__(self) -> int:
        return len(self.unfinished) + len(self.ended)

    def __iter__(self) -> Iterator[Run]:
        return iter([*self.unfinished.values(), *self.ended.values()])

    def get(self, gid: str) -> Run | None:
        return self.unfinished.get(gid) or self.ended.get(gid)

    def find(self, gid_or_key: str) -> Run | None:
        return self.get(self._gids.get(gid_or_key, gid_or_key))

    def put(self, run: Run) -> None:
        old = self.unfinished.get(run.gid)
        self.memory_bytes += memory_bytes(run)
        if old is None:
            if not run.is_restarted:
                self._gids[run.key] = run.gid
        else:
            self.memory_bytes -= memory_bytes(old)
            self._count(old, -1)
        if run.state == RunState.ENDED:
            self.unfinished.pop(run.gid, None)
            self.ended[run.gid] = run
            heappush(self._expiries, (run.due_ms, run.gid))
        else:
            self.unfinished[run.gid] = run
            self._count(run, 1)
        if self.on_changed is not None:
            self.on_changed(old, run)

    def _count(self, run: Run, change: int) -> None:
        kind = run.saga, run.state, run.is_failing
        self.counts[kind] += change
        if not self.counts[kind]:
            self.counts.pop(kind)
        if run.parent:
            self._index_child(run, change)

    def _index_child(self, run: Run, change: int) -> None:
        self.unreported_counts[run.parent] += change * (not run.is_prepared)
        members = self.families.setdefault(run.parent, {})
        if change > 0:
            members[run.gid] = None
            return
        del members[run.gid]
        if not members:
            del self.families[run.parent], self.unreported_counts[run.parent]

    def declare(self, saga: DeclaredSaga) -> None:
        self.declared.pop(saga.saga, None)
        self.declared[saga.saga] = saga
        if len(self.declared) > DECLARED_MAX:
            del self.declared[next(iter(self.declared))]

    def held_count(self, saga: str) -> int:
        """Returns the number of runs that workers hold, in all versions of a `Run.saga`."""
        prefix = saga.rpartition("/")[0] + "/"
        held = (RunState.RUNNING, RunState.CANCELLING)
        return sum(count for (each, state, _), count in self.counts.items() if state in held and each.startswith(prefix))

    def has_expired(self, steady_ms: int) -> bool:
        return bool(self._expiries) and self._expiries[0][0] <= steady_ms

    def evict(self, steady_ms: int, count_max: int) -> None:
        self.digests.expire(steady_ms)
        while count_max and self.has_expired(steady_ms):
            run = self.ended[heappop(self._expiries)[1]]
            self._remove(run.gid)
            if run.retention_ms == DEFAULT_RETENTION_MS and (run.decision == COMMITTED or run.is_mixed):
                for digest in sorted(digests_in(run.fingerprint)):
                    self.digests.add(digest, steady_ms, START_DAY_COUNT)
            count_max -= 1

    def forget(self, key_prefix: str, ended_before_ms: int) -> Steps[int]:
        """Removes the runs that ended before a steady time, and returns their number."""
        count_before, kept = len(self.ended), list[tuple[int, str]]()
        for part in slices(self._expiries):
            for expiry in part:
                run = self.ended[expiry[1]]
                if run.key.startswith(key_prefix) and run.due_ms - run.retention_ms <= ended_before_ms:
                    self._remove(run.gid)
                else:
                    heappush(kept, expiry)
            yield
        self._expiries = kept
        return count_before - len(kept)

    def _remove(self, gid: str) -> None:
        run = self.ended.pop(gid)
        if not run.is_restarted:
            del self._gids[run.key]
        self.memory_bytes -= memory_bytes(run)

    def select(self, query: ListRuns) -> Steps[list[Run]]:
        limit = min(query.limit, PAGE_COUNT)
        states = {state for state in RunState if state in query.states}
        found: list[Run] = []
        for part in slices(list(self if RunState.ENDED in states else self.unfinished.values())):
            later = (run for run in part if run.state in states and run.gid > query.after and run.key.startswith(query.key_prefix))
            for run in later:
                if query.version in (0, run.version) and (not query.only_failing or run.is_failing):
                    if not query.action or _has_called(run, query.action):
                        found.append(run)
                    if query.action and len(run.steps) > SHORT_JOURNAL_COUNT:
                        yield
            if len(found) > 2 * limit:
                found = nsmallest(limit, found)
            yield
        return [run._replace(steps=run.steps[-1:], signals=(), history=b"").without_values() for run in nsmallest(limit, found)]


def _has_called(run: Run, action: str) -> bool:
    names = [step.name for step in run.steps if step.kind == StepKind.ACTION] + [each.name for each in run.joined]
    return any(names_action(action, name) for name in names)


def memory_bytes(run: Run) -> int:
    return (
        RUN_BYTES
        + len(run.reason)
        + len(run.history)
        + run.value_bytes
        + STEP_BYTES * (len(run.steps) + len(run.signals) + len(run.joined))
    )
