"""Generates a scenario from a seed. Only a mistake, or a failure after the commit, can make one of its runs stuck.

- Operations: database actions, external steps, `attempt`, `record`, `sleep`, `wait`, `receive`, `commit`, `restart` and `finally` blocks.
  Calls can be slow, fail, exit, time out or refuse.
- Mistakes: a missing `await`, an argument of a wrong type, a swallowed error, and a repeated start with other arguments.
- Outside events: signals, cancellations, repeated and interrupted starts, deadlines, and an operator who retries or resolves stuck runs.
- Faults: A worker is killed, paused, shut down or disconnected from its database. The leader or the whole cluster is killed.
"""

from collections.abc import Iterator
from itertools import count
from random import Random

from quorate.testkit.node_simulator.settings import CONSENSUS
from tests.support.transactions.programs.sagas.syntax import (
    ATTEMPT_LIMITS,
    CALLS,
    EXTERNAL,
    WITH_CONFIRM,
    Ending,
    Fault,
    FaultKind,
    Kind,
    Mistake,
    Operation,
    Program,
    Request,
    Scenario,
    Starter,
    Verb,
    walk,
)

PROGRAM_COUNT = 6
"""Concurrent runs share the start of the cluster and its heartbeats, which are most of the cost."""
MISTAKE_SHARE = 0.15
POINTS_PER_OPERATION = 7
"""A low estimate, so that most faults come before the last run has ended."""
BEFORE_COMMIT = (
    *(Kind.LOCAL, Kind.TCC, Kind.STEP, Kind.WAIT, Kind.RECEIVE) * 2,
    *(Kind.CONFIRMED, Kind.LIMITED, Kind.ONCE, Kind.TIMED, Kind.RECORD, Kind.SLEEP, Kind.TRY),
)
AFTER_COMMIT = (*(kind for kind in BEFORE_COMMIT if kind not in WITH_CONFIRM), Kind.IRREVERSIBLE)
ENDINGS = {
    (): 12,
    (Ending.FAILS,): 3,
    (Ending.FAILS,) * 3: 1,
    (Ending.EXITS,): 1,
    (Ending.REFUSES,): 1,
    (Ending.REFUSES,) * 3: 1,
    (Ending.FAILS, Ending.REFUSES): 1,
}
NAMES = ("paid", "cancelled")
"""The names of the signals with an ID, which all `Kind.RECEIVE` operations of a saga share."""
STEP_SECONDS = {0: 30, 0.3: 20, 7: 8, 33: 1}
"""The slow steps outlast the heartbeat timeout, and the time that a revoked step is given."""
TIMER_SECONDS = {0: 1, 0.5: 4, 3: 3, 18: 1}
SLEEP_SECONDS = {0: 1, 0.08: 2, 0.5: 2, 3: 3, 18: 1}
"""A run keeps its worker during the first two."""
FAULTS = dict.fromkeys(FaultKind, 3) | {FaultKind.KILL_CLUSTER: 1, FaultKind.DISCONNECT_DATABASE: 1}
FAULT_DELAYS_S = {0: 8, 0.0003: 1, 0.0007: 2, 0.2: 1, 2: 1, 6: 1}
"""The short delays end while an entry is being replicated, and the long ones during a timer or the recovery from another fault."""


def generate(seed: int) -> Scenario:
    rng = Random(f"sagas {seed}")
    programs = tuple(_Generator(rng).program(f"saga{index}") for index in range(PROGRAM_COUNT))
    mistakes = Random(f"mistakes {seed}")
    programs = tuple(_with_mistake(mistakes, each) if mistakes.random() < MISTAKE_SHARE else each for each in programs)
    point_count = POINTS_PER_OPERATION * sum(len(list(walk(each.body))) for each in programs)
    points = sorted(rng.sample(range(point_count), rng.randint(2, 7)))
    faults = tuple(Fault(pick(rng, FAULTS), point, pick(rng, FAULT_DELAYS_S), rng.random() < 0.3) for point in points)
    return Scenario(seed, CONSENSUS[seed % len(CONSENSUS)], programs, faults, rng.choice((1, 2, 2, 3)), rng.choice((2, 32, 32, 32)))


def _with_mistake(rng: Random, program: Program) -> Program:
    """Changes one operation, and drops a final `Kind.REFUSE`. That is no call, so nothing could keep the function from reaching it."""
    chosen = rng.choice([each for each in walk(program.body) if each.kind is not Kind.REFUSE])
    mistake = Mistake.UNAWAITED if chosen.kind is Kind.COMMIT else rng.choice((Mistake.UNAWAITED, *Mistake))

    def changed(body: tuple[Operation, ...]) -> tuple[Operation, ...]:
        return tuple(
            each._replace(mistake=mistake) if each is chosen else each._replace(body=changed(each.body), cleanup=changed(each.cleanup))
            for each in body
            if each.kind is not Kind.REFUSE
        )

    return program._replace(body=changed(program.body))


def pick(rng: Random, weights: dict):
    return rng.choices(list(weights), list(weights.values()))[0]


class _Generator:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._ids = count(1)

    def program(self, name: str) -> Program:
        rng = self._rng
        body = self._block(BEFORE_COMMIT, 4)
        if rng.random() < 0.15:
            body += self._block((Kind.IRREVERSIBLE,), 1)
        if rng.random() < 0.4:
            body += self._block((Kind.COMMIT,), 1) + self._block(AFTER_COMMIT, 2)
        if rng.random() < 0.15:
            body += self._block((Kind.REFUSE,), 1)
        operations = list(walk(body))
        longest_sleep_s = max((each.seconds for each in operations if each.kind is Kind.SLEEP), default=0)
        timeout_s = longest_sleep_s + pick(rng, {1: 1, 4: 1, 12: 1, 3600: 12})
        is_restarted = timeout_s >= 3600 and rng.random() < 0.15
        return Program(name, body, tuple(self._requests(operations)), timeout_s, rng.choice(list(Starter)), is_restarted)

    def _block(self, kinds: tuple[Kind, ...], length_max: int) -> tuple[Operation, ...]:
        return tuple(self._operation(kinds) for _ in range(self._rng.randint(1, length_max)))

    def _operation(self, kinds: tuple[Kind, ...]) -> Operation:
        rng, id = self._rng, next(self._ids)
        kind, is_caught = rng.choice(kinds), rng.random() < 0.7
        if kind is Kind.TRY:
            return Operation(id, kind, body=self._block(kinds, 2), cleanup=self._block(kinds, 1))
        if kind in CALLS:
            seconds = pick(rng, STEP_SECONDS) if kind in EXTERNAL and kind is not Kind.TIMED else rng.choice((0, 0, 0.3))
            is_attempted = kind not in (Kind.RECORD, Kind.IRREVERSIBLE) and rng.random() < (0.5 if kind in ATTEMPT_LIMITS else 0.2)
            endings = pick(rng, ENDINGS | {(): 3} if is_attempted else ENDINGS)
            if kind is Kind.TIMED and rng.random() < 0.5:
                endings = (Ending.HANGS, *endings)
            return Operation(id, kind, seconds, endings, is_caught, is_attempted=is_attempted)
        if kind is Kind.RECEIVE:
            return Operation(id, kind, pick(rng, TIMER_SECONDS), (), is_caught, names=tuple(rng.sample(NAMES, rng.randint(1, 2))))
        if kind in (Kind.SLEEP, Kind.WAIT):
            return Operation(id, kind, pick(rng, SLEEP_SECONDS if kind is Kind.SLEEP else TIMER_SECONDS), (), is_caught)
        return Operation(id, kind)

    def _requests(self, operations: list[Operation]) -> Iterator[Request]:
        rng = self._rng
        for wait in (each for each in operations if each.kind is Kind.WAIT):
            for _ in range(rng.choice((0, 1, 1, 2, 3))):
                yield Request(Verb.SIGNAL, *self._moment(rng.choice((wait, wait, operations[0]))), wait.id, rng.choice(("red", "blue")))
        for receive in (each for each in operations if each.kind is Kind.RECEIVE):
            for _ in range(rng.choice((0, 1, 2, 3))):
                value = f"{rng.choice(receive.names + NAMES)} event-{rng.randrange(3)}"
                yield Request(Verb.SEND, *self._moment(rng.choice((receive, receive, operations[0]))), value=value)
        for verb in (Verb.CANCEL, Verb.START):
            if rng.random() < 0.3:
                yield Request(verb, *self._moment(rng.choice(operations)))

    def _moment(self, operation: Operation) -> tuple[int, float]:
        """Returns a time that often races with the beginning or the end of the operation."""
        return operation.id, round(operation.seconds * self._rng.choice((0, 0.5, 1, 1)) + self._rng.choice((0, 0.001, 0.002, 0.004, 1)), 4)
