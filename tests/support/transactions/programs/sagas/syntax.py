"""A scenario as data: durable sagas, what outsiders do to their runs, and the faults."""

from collections.abc import Iterator
from enum import StrEnum, auto
from typing import NamedTuple

from quorate.errors import Refused

ATTEMPTS = 2
"""The limit of a `Kind.LIMITED` step."""
ATTEMPT_TIMEOUT_S = 2.0
"""The limit of each attempt of a `Kind.TIMED` step."""
SHUTDOWN_TIMEOUT_S = 2.0


class OutOfSeats(Refused):
    """The refusal of the generated actions. The function must see its class and its details."""


class Kind(StrEnum):
    LOCAL = auto()
    """A database action whose cancel handler does not take the result, which can therefore share the next log entry."""
    TCC = auto()
    """A database action whose confirm and cancel handlers take the result."""
    STEP = auto()
    CONFIRMED = auto()
    LIMITED = auto()
    ONCE = auto()
    """A step with one attempt, which not even a crash may repeat."""
    TIMED = auto()
    IRREVERSIBLE = auto()
    RECORD = auto()
    SLEEP = auto()
    WAIT = auto()
    RECEIVE = auto()
    COMMIT = auto()
    REFUSE = auto()
    TRY = auto()


DATABASE = (Kind.LOCAL, Kind.TCC)
EXTERNAL = (Kind.STEP, Kind.CONFIRMED, Kind.LIMITED, Kind.ONCE, Kind.TIMED, Kind.IRREVERSIBLE)
WITH_CONFIRM = (Kind.TCC, Kind.CONFIRMED)
CALLS = (*DATABASE, *EXTERNAL, Kind.RECORD)
ATTEMPT_LIMITS = {Kind.LIMITED: ATTEMPTS, Kind.ONCE: 1}


class Ending(StrEnum):
    """How one call of an action or a recorded function ends."""

    RETURNS = auto()
    FAILS = auto()
    """The error is transient. An external step has had its effect nevertheless."""
    EXITS = auto()
    """Like FAILS, but the error is SystemExit."""
    HANGS = auto()
    """The call has its effect, and then waits until its timeout interrupts it."""
    REFUSES = auto()
    INTERRUPTED = auto()


class Mistake(StrEnum):
    """A mistake in the call of an operation. The run must become stuck before this operation or a later one has any effect."""

    UNAWAITED = auto()
    WRONG_TYPE = auto()
    SWALLOWED = auto()
    """The call has an argument of a wrong type, and the function catches every exception and continues."""


class Operation(NamedTuple):
    """Each call receives the value of the previous operation. An uncaught error leaves the function as `Refused`."""

    id: int
    kind: Kind
    seconds: float = 0
    endings: tuple[Ending, ...] = ()
    """The endings of the first calls, in whichever process they are made. Later calls return."""
    is_caught: bool = False
    body: tuple[Operation, ...] = ()
    cleanup: tuple[Operation, ...] = ()
    is_attempted: bool = False
    """True if the action is called through `saga.attempt`."""
    names: tuple[str, ...] = ()
    """The names of the signals that a `Kind.RECEIVE` takes."""
    mistake: Mistake | None = None

    def lines(self) -> list[str]:
        if self.kind is Kind.TRY:
            return ["try:", *_indented(self.body), "finally:", *_indented(self.cleanup)]
        flags = ["attempted"] * self.is_attempted + ["caught"] * self.is_caught + [self.mistake] * bool(self.mistake)
        return [", ".join([f"{self.kind} {self.id}", f"{self.seconds} s", *self.names, *self.endings, *flags])]


class Verb(StrEnum):
    START = auto()
    SIGNAL = auto()
    SEND = auto()
    """A signal with an ID. Its value is its name, a space and its ID."""
    CANCEL = auto()


class Request(NamedTuple):
    """An outsider's request, which is sent `delay_s` after the function has first reached the operation `after`."""

    verb: Verb
    after: int
    delay_s: float
    wait: int = 0
    value: str = ""


class Starter(StrEnum):
    OUTSIDER = auto()
    WORKER = auto()
    IMPATIENT_WORKER = auto()
    """A worker whose call of `start` is cancelled before the response arrives."""


class Program(NamedTuple):
    name: str
    body: tuple[Operation, ...]
    requests: tuple[Request, ...] = ()
    timeout_s: float = 3600
    starter: Starter = Starter.OUTSIDER
    is_restarted: bool = False
    """True if the run restarts itself once before it executes the body."""

    def lines(self) -> list[str]:
        requests = [f"{each.delay_s} s after reaching {each.after}: {each.verb} {each.wait or ''} {each.value}" for each in self.requests]
        title = f"saga {self.name}, timeout {self.timeout_s} s, started by {self.starter}{', restarted' * self.is_restarted}:"
        return [title, *_indented(self.body), *requests]


class FaultKind(StrEnum):
    KILL = auto()
    PAUSE = auto()
    SHUT_DOWN = auto()
    KILL_LEADER = auto()
    KILL_CLUSTER = auto()
    DISCONNECT_DATABASE = auto()


class Fault(NamedTuple):
    """A fault that follows a point (points.py). It strikes the nodes, or the worker that was the last to pass a point."""

    kind: FaultKind
    point_index: int
    delay_s: float = 0
    is_power_loss: bool = False


class Scenario(NamedTuple):
    seed: int
    engine: str
    programs: tuple[Program, ...]
    faults: tuple[Fault, ...] = ()
    worker_count: int = 2
    concurrency: int = 32

    def lines(self) -> list[str]:
        title = f"seed {self.seed} on {self.engine}, {self.worker_count} workers with {self.concurrency} slots"
        faults = [f"{each.delay_s} s after point {each.point_index}: {each.kind}{' (power)' * each.is_power_loss}" for each in self.faults]
        return [title, *(line for each in self.programs for line in each.lines()), *faults]


def walk(body: tuple[Operation, ...]) -> Iterator[Operation]:
    for each in body:
        yield from walk(each.body + each.cleanup) if each.kind is Kind.TRY else [each]


def _indented(body: tuple[Operation, ...]) -> list[str]:
    return [f"    {line}" for each in body for line in each.lines()]
