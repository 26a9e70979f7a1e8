"""The checkers by the name of their model, as `quorate verify --model` takes them. A new one needs a line in CHECKS."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from quorate.errors import BadRequest
from quorate.testkit.checkers.bank import check_bank
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation
from quorate.testkit.checkers.linearizability import check_linearizable
from quorate.testkit.checkers.list_append.checker import check_list_append
from quorate.testkit.checkers.list_append.isolation import LEVELS
from quorate.testkit.checkers.models import MODELS
from quorate.testkit.checkers.models.model import Model
from quorate.testkit.checkers.sessions import check_sessions
from quorate.testkit.checkers.verdict import Answer, Budget, Verdict
from quorate.testkit.checkers.watches import check_watches

COMPARES_VALUES = frozenset(("register", "cas", "lock", "semaphore", "queue", "bank", "list-append"))
"""Those whose values and names may be of any type; the others check the type of each."""

_RETURNS_VALUES = frozenset(("read", "dequeue", "txn"))
"""Functions that return values; the results of others are flags."""


@dataclass(frozen=True, slots=True)
class Check:
    """`run` raises BadHistory for operations that the model does not have."""

    name: str
    summary: str
    """One line, for a list."""
    run: Callable[[History, Budget], Verdict]
    levels: Mapping[str, Callable[[History, Budget], Verdict]] = field(default_factory=dict)
    """Consistency levels; `run` checks the strongest."""


def _linearizable(model: Model) -> Check:
    return Check(model.name, f"linearizability of {model.summary}", lambda history, budget: check_linearizable(history, model, budget))


CHECKS: dict[str, Check] = {
    check.name: check
    for check in (
        *(_linearizable(model) for model in MODELS.values()),
        Check("bank", "a bank: the total never changes, and one order explains all transfers and reads", check_bank),
        Check(
            "list-append",
            "strict serializability of transactions that append to lists and read them",
            check_list_append,
            {level: partial(check_list_append, level=level) for level in LEVELS},
        ),
        Check("watch", "watches: every change of their range, in order, once, and no silent gap", check_watches),
        Check("session", "sessions: writes take effect once, and no client goes back in time", check_sessions),
    )
}


def check(history: History, model: str, budget: Budget | None = None, *, level: str | None = None) -> Verdict:
    """The verdict of the check of that name. BadRequest, which lists what there is, if there is no such model or level."""
    return named(model, level)(history, budget or Budget())


def named(model: str, level: str | None = None) -> Callable[[History, Budget], Verdict]:
    """The check of that name. BadRequest as above."""
    if model not in CHECKS:
        known = "\n".join(f"  {check.name:14}{check.summary}" for check in CHECKS.values())
        raise BadRequest(f"there is no model {model!r}; the known ones are\n{known}")
    chosen = CHECKS[model]
    if level is None:
        return partial(_judged, model, chosen.run)
    if level not in chosen.levels:
        known = ", ".join(chosen.levels) or "none, it has only one"
        raise BadRequest(f"the model {model} has no level {level!r}; it has {known}")
    return partial(_judged, model, chosen.levels[level])


def _judged(model: str, run: Callable[[History, Budget], Verdict], history: History, budget: Budget) -> Verdict:
    if model in COMPARES_VALUES:
        _refuse_mixed_booleans(history)
    verdict = run(history, budget)
    if not history.operations and verdict.answer is Answer.VALID:
        return replace(verdict, answer=Answer.UNKNOWN, reason="no operations: nothing was checked.")
    return verdict


def _refuse_mixed_booleans(history: History) -> None:
    """BadHistory if true and 1, or false and 0, are both values or both keys of the history: Python takes them for equal."""
    seen: dict[tuple[str, object], tuple[type, int]] = {}
    facts = (("value", 1, history.facts.get(name)) for name in ("initial", "initial_by_key"))
    for what, line, value in (*facts, *(each for operation in history.operations for each in _values(operation))):
        for one in _flat(value):
            if one is not True and one is not False and not (type(one) is int and one in (0, 1)):
                continue
            kind, before = seen.setdefault((what, one), (type(one), line))
            if kind is not type(one):
                both = "true and 1" if one else "false and 0"
                where = f", and the other in line {before}" if before else ""
                raise BadHistory(history.source, line, f"{both} are both a {what} of this history{where}; write one of them as text")


def _values(operation: Operation) -> Iterator[tuple[str, int, object]]:
    yield "key", operation.line, operation.key
    yield "value", operation.line, operation.argument
    if operation.function in _RETURNS_VALUES:
        yield "value", operation.returned_line or operation.line, operation.result


def _flat(value: object) -> Iterator[object]:
    if isinstance(value, tuple):
        for part in value:
            yield from _flat(part)
    else:
        yield value
