"""Selects and describes runs for the command line and the dashboard. Nothing here contains a run's values."""

from contextlib import suppress
from dataclasses import asdict
from typing import Any

from quorate.transactions.model.errors import UnknownRun
from quorate.transactions.model.sagas.log import SagaLog
from quorate.transactions.model.sagas.records import RELATED, TIMED, Run, RunState, StepKind
from quorate.transactions.model.sagas.status import STATE_NAMES, status_of

UNFINISHED, FAILING = "unfinished", "failing"
"""Two selections besides the names of the states. Both span several states."""
URGENT = ("stuck", FAILING)
CHILDREN_SHOWN_MAX = 10
"""The number of children of each saga that the description of their parent includes."""


async def select_runs(log: SagaLog, *selections: str, key_prefix: str = "", version: int = 0, limit: int) -> list[Run]:
    """Returns the runs of each selection in turn, oldest first and without duplicates."""
    found: dict[str, Run] = {}
    for selection in selections:
        spans_states = selection in (UNFINISHED, FAILING)
        states = [state for state, name in STATE_NAMES.items() if name == selection or (spans_states and state != RunState.ENDED)]
        if len(found) < limit:
            runs = await log.select(states, key_prefix=key_prefix, version=version, only_failing=selection == FAILING, limit=limit)
            found |= {run.gid: run for run in runs}
    return list(found.values())[:limit]


async def relatives(log: SagaLog, run: Run) -> list[Run]:
    """Returns the run's parent, and then its unfinished children, beginning with those that need an operator."""
    found = []
    with suppress(UnknownRun):
        found += [await log.get(run.parent_gid)] if run.parent_gid else []
    for saga in dict.fromkeys(name for step in run.steps if step.kind == StepKind.CHILDREN for name in step.name.split(", ")):
        found += await select_runs(log, *URGENT, UNFINISHED, key_prefix=f"{saga}/{run.gid}.", limit=CHILDREN_SHOWN_MAX)
    return found


def condition(run: Run) -> str:
    """Returns the name of the run's state, unless the run is failing."""
    return FAILING if run.is_failing else STATE_NAMES[run.state]


def waits_for(run: Run) -> str:
    """Describes what keeps a run from ending. It needs only the run's last step."""
    match run.state, run.pending:
        case RunState.ENDED, _:
            return ""
        case RunState.STUCK, _:
            return "an operator"
        case RunState.READY, _:
            return "a worker"
        case RunState.CONFIRMING | RunState.FINISHING, _:
            return "an operator" if run.is_mixed else "its confirm handlers"
        case RunState.ROLLING_BACK, _:
            return "an operator" if run.is_mixed else "its cancel handlers"
        case RunState.WAITING, step if step is not None and step.kind in RELATED:
            return f"its children, {step.name}" if step.kind == StepKind.CHILDREN else f"its parent, {step.name}"
        case RunState.WAITING, step if step is not None and step.kind in TIMED:
            return "a timer" if step.kind == StepKind.SLEEP else f"the signal {' or '.join(map(repr, step.name.splitlines()))}"
    return "a retry" if run.state == RunState.WAITING else "its worker"


def reason_of(run: Run) -> str:
    """Returns the run's reason, or the last error while a failed step is being retried."""
    return run.reason or (run.pending.error if run.pending is not None else "")


def as_json(run: Run, *, with_journal: bool = False) -> dict[str, Any]:
    status = status_of(run)
    document = {name: value for name, value in asdict(status).items() if with_journal or name not in ("steps", "unread_signals")}
    document |= {"outcome": status.outcome.value, "reason": reason_of(run)}
    return {"run": run.key, **document, "is_failing": run.is_failing, "waits_for": waits_for(run)}
