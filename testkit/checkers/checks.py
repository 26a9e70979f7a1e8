"""The registry of checkers, keyed by the model name that `quorate verify --model` accepts. Add new checkers to CHECKS."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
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
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.testkit.checkers.watches import check_watches

COMPARES_VALUES = frozenset(("register", "cas", "lock", "semaphore", "queue", "bank", "list-append"))
"""The models that accept keys and values of any type. The remaining models validate the types themselves."""

_RETURNS_VALUES = frozenset(("read", "dequeue", "txn"))
"""The functions in a history that return data values. All other functions return success flags."""


@dataclass(frozen=True, slots=True)
class Check:
    """A named checker. Its `run` function raises BadHistory for operations that the model does not support."""

    name: str
    summary: str
    """A one-line description for the list of models."""
    run: Callable[[History, Budget], Verdict]
    levels: Mapping[str, Callable[[History, Budget], Verdict]] = frozendict()
    """The checker for each consistency level. The default checker (`run`) checks the strongest level."""


def _linearizable(model: Model) -> Check:
    def run(history: History, budget: Budget) -> Verdict:
        if model.name == "kv":  # A key-value history can also hold subscriptions, which change nothing and have a checker of their own.
            history = replace(history, operations=tuple(operation for operation in history.operations if operation.function != "watch"))
        return check_linearizable(history, model, budget)

    return Check(model.name, f"linearizability of {model.summary}", run)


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
        Check("watch", "watches: every change in the range is delivered in order, exactly once, with no silent gap", check_watches),
        Check("session", "sessions: writes take effect exactly once, and no client goes back in time", check_sessions),
    )
}


def check(history: History, model: str, budget: Budget | None = None, *, level: str | None = None) -> Verdict:
    """Checks a history against a consistency model and returns the verdict.

    Args:
        history: The history, as returned by `read` or `Recorder.history`.
        model: The name of the model: `register`, `cas`, `kv`, `lock`, `semaphore`, `counter`, `queue`, `bank`, `list-append`, `watch` or
            `session`.
        budget: The time and memory limits of the check. The default is 60 seconds and 3,000,000 states.
        level: The isolation level to check, such as `snapshot-isolation`. Only `list-append` has levels, and its default is
            `strict-serializable`.

    Returns:
        The verdict. Its `answer` is valid, invalid or unknown, and its `findings` describe the anomalies. The answer is unknown if the
        check was inconclusive, for example because the budget ran out, or if the history is empty.

    Raises:
        BadRequest: The model or level does not exist. The message lists the valid names.
        BadHistory: The history contains an operation or fact that the model does not support.

    Example:
        ```python
        verdict = check(read("history.jsonl"), "kv")
        print(verdict.answer.value, verdict.reason)
        ```
    """
    return find_checker(model, level)(history, budget or Budget())


def find_checker(model: str, level: str | None = None) -> Callable[[History, Budget], Verdict]:
    """Returns the checker for a model and level. Raises BadRequest if either does not exist."""
    if model not in CHECKS:
        known = "\n".join(f"  {check.name:14}{check.summary}" for check in CHECKS.values())
        raise BadRequest(f"unknown model {model!r}; the available models are\n{known}")
    chosen = CHECKS[model]
    if level is None:
        return partial(_run_checker, model, chosen.run)
    if level not in chosen.levels:
        known = ", ".join(chosen.levels) or "none (omit the level)"
        raise BadRequest(f"the {model} model has no level {level!r}; available levels: {known}")
    return partial(_run_checker, model, chosen.levels[level])


def _run_checker(model: str, run: Callable[[History, Budget], Verdict], history: History, budget: Budget) -> Verdict:
    if model in COMPARES_VALUES:
        _reject_mixed_booleans(history)
    verdict = run(history, budget)
    if not history.operations and verdict.answer is Validity.VALID:
        return replace(verdict, answer=Validity.UNKNOWN, reason="the history has no operations, so nothing was checked.")
    return verdict


def _reject_mixed_booleans(history: History) -> None:
    """Raises BadHistory if a history's values, or its keys, include both true and 1 or both false and 0. Python would treat such a pair as
    equal.
    """
    seen: dict[tuple[str, object], tuple[type, int]] = {}
    facts = (("value", 1, history.facts.get(name)) for name in ("initial", "initial_by_key"))
    for what, line, value in (*facts, *(each for operation in history.operations for each in _values(operation))):
        for one in _flatten(value):
            if one is not True and one is not False and not (type(one) is int and one in (0, 1)):
                continue
            kind, before = seen.setdefault((what, one), (type(one), line))
            if kind is not type(one):
                both = "true and 1" if one else "false and 0"
                where = f" (the other is on line {before})" if before else ""
                raise BadHistory(
                    history.source,
                    line,
                    f"{both} both occur as a {what} in this history{where}; the checker cannot tell them apart, so write one of "
                    "them as a string",
                )


def _values(operation: Operation) -> Iterator[tuple[str, int, object]]:
    yield "key", operation.line, operation.key
    yield "value", operation.line, operation.argument
    if operation.function in _RETURNS_VALUES:
        yield "value", operation.returned_line or operation.line, operation.result


def _flatten(value: object) -> Iterator[object]:
    if isinstance(value, tuple):
        for part in value:
            yield from _flatten(part)
    else:
        yield value
