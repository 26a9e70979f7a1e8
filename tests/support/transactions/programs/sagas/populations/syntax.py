"""A population as data: several sagas, their runs, the workers that compete for them, the storage quota and the faults."""

from enum import StrEnum, auto
from typing import NamedTuple

from tests.support.transactions.programs.sagas.syntax import FaultKind

FOR_EVER_S = 86_400
"""A timeout that no population reaches."""
VALUE_BYTES_MAX = 20 << 10
FLOODED_JOURNAL_BYTES, FLOODED_ARGUMENT_BYTES, NOISE_BYTES = 20 << 10, 12 << 10, 2 << 10
"""In a population with a flooded run, the arguments of a run and its unread signals together exceed the size of a journal."""
RECEIVED_COUNT = 2
"""The number of signals that a `Kind.RECEIVE` step takes."""


class Kind(StrEnum):
    CALL = auto()
    ATTEMPT = auto()
    """A call through `saga.attempt`. The function continues if it fails."""
    SLEEP = auto()
    WAIT = auto()
    RECEIVE = auto()
    COMMIT = auto()


CALLS, SIGNALS = (Kind.CALL, Kind.ATTEMPT), (Kind.WAIT, Kind.RECEIVE)


class Step(NamedTuple):
    kind: Kind
    seconds: float = 0
    """The duration of a call or a sleep, or the delay of a signal."""
    argument_bytes: int = 0
    value_bytes: int = 0
    """The size of a call's result, or of a signal."""
    attempts: int = 0
    """The limit of a call's attempts, or 0 if there is none."""
    timeout_s: float = 0
    """The limit of each attempt, or 0 if there is none."""
    is_early: bool = False
    """True if the delay of a signal begins at the start of the run, instead of when the function reaches the step."""


class Saga(NamedTuple):
    name: str
    steps: tuple[Step, ...]
    round_count: int = 1
    """The number of times that a run passes through the steps. It restarts itself in between."""
    timeout_s: float = FOR_EVER_S
    concurrency: int = 0
    argument_bytes: int = 0
    result_bytes: int = 0

    def position(self, round_index: int, step_index: int) -> int:
        """Returns the id of a step's events, which differs in each round."""
        return round_index * len(self.steps) + step_index + 1

    def is_after_commit(self, step_index: int) -> bool:
        return any(each.kind is Kind.COMMIT for each in self.steps[:step_index])


class Flaw(StrEnum):
    """What goes wrong in one step of a run's first round."""

    NONE = auto()
    FAILS = auto()
    """The first calls raise a transient error."""
    EXITS = auto()
    """The first calls raise SystemExit."""
    HANGS = auto()
    """The first calls exceed the action's timeout."""
    CRASHES = auto()
    """The first calls kill their worker."""
    BLOCKS = auto()
    """Every call blocks its worker until it is presumed dead, and then returns."""
    REFUSES = auto()
    BROKEN = auto()
    """Every call raises a transient error."""
    UNANSWERED = auto()
    """The signal is never sent, and the wait times out."""
    KILLS = auto()
    """Every call kills its worker."""
    KILLS_IN_FUNCTION = auto()
    """The saga's function kills its worker before it reaches the step."""
    UNAWAITED = auto()
    """The function calls the step without `await`."""
    WRONG_TYPE = auto()
    """The function passes an argument of a wrong type, and swallows the error."""
    STARTED_AGAIN = auto()
    """The customer repeats the start with other arguments."""
    FLOODED = auto()
    """The run gets signals that it never reads, until it has no room for more."""


TRANSIENT, POISONOUS = (Flaw.FAILS, Flaw.EXITS, Flaw.HANGS, Flaw.CRASHES), (Flaw.KILLS, Flaw.KILLS_IN_FUNCTION)
MISTAKES = (Flaw.UNAWAITED, Flaw.WRONG_TYPE)


class Run(NamedTuple):
    id: str
    saga: str
    start_s: float = 0
    version: int = 1
    flaw: Flaw = Flaw.NONE
    flaw_index: int = 0
    flaw_count: int = 1
    """The number of calls that a transient flaw affects."""
    is_small: bool = False
    """True if all values of this run are small, whatever its saga's steps say."""
    is_started_by_worker: bool = False

    def flaw_at(self, position: int) -> Flaw:
        return self.flaw if position == self.flaw_index + 1 else Flaw.NONE

    def padding(self, size_bytes: int) -> bytes:
        return b"" if self.is_small else bytes(size_bytes)


class Release(StrEnum):
    OLD = auto()
    """Has version 1 of each saga, and cannot decode what the actions of the later releases return."""
    DEFECTIVE = auto()
    """Like OLD, but its functions raise an error before their last step."""
    NEW = auto()
    NEWEST = auto()
    """Has dropped version 1."""

    @property
    def versions(self) -> tuple[int, ...]:
        return {Release.NEW: (1, 2), Release.NEWEST: (2,)}.get(self, (1,))

    @property
    def is_old(self) -> bool:
        return self in (Release.OLD, Release.DEFECTIVE)


class Worker(NamedTuple):
    """A place for a process, which a supervisor keeps filled."""

    slot_count: int
    sagas: tuple[str, ...]
    """The names of the sagas, in the order of their declarations."""
    start_s: float = 0
    release: Release = Release.NEW
    upgrade_s: float = 0
    """When the process is shut down and replaced by `Release.NEW`, or 0 for never."""


class Fault(NamedTuple):
    kind: FaultKind
    time_s: float
    worker_index: int = 0


class Population(NamedTuple):
    seed: int
    engine: str
    sagas: tuple[Saga, ...]
    runs: tuple[Run, ...]
    workers: tuple[Worker, ...]
    faults: tuple[Fault, ...] = ()
    node_count: int = 1
    quota_bytes: int = 0
    overdraft_bytes: int = 0
    block_s: float = 7
    """How long a step with `Flaw.BLOCKS` blocks its worker."""

    def saga(self, name: str) -> Saga:
        return next(each for each in self.sagas if each.name == name)

    @property
    def slot_count(self) -> int:
        return sum(each.slot_count for each in self.workers)

    def lines(self) -> list[str]:
        lines = [f"population {_summary(self._replace(sagas=(), runs=(), workers=(), faults=()))}"]
        for saga in self.sagas:
            lines += [f"saga {_summary(saga._replace(steps=()))}:"]
            lines += [f"    {index + 1}. {_summary(each)}" for index, each in enumerate(saga.steps)]
        return lines + [f"{type(each).__name__.lower()} {_summary(each)}" for each in (*self.workers, *self.runs, *self.faults)]


def _summary(record: NamedTuple) -> str:
    return ", ".join(f"{name}={value}" for name, value in record._asdict().items() if value not in ((), record._field_defaults.get(name)))
