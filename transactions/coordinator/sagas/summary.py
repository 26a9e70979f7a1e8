"""Counts the unfinished runs of durable sagas for operators. Only the leader knows which sagas the connected runners offer."""

from collections import Counter, defaultdict
from collections.abc import Mapping

from quorate.transactions.coordinator.sagas.scheduler import ConnectedRunner
from quorate.transactions.coordinator.sagas.table import RunTable
from quorate.transactions.sagas.records import RunState
from quorate.transactions.sagas.status import STATE_NAMES, SagaSummary


def summarize(runs: RunTable, runners: Mapping[str, ConnectedRunner] | None) -> list[SagaSummary]:
    """Returns a summary for each version of a saga that has unfinished runs or a runner. `runners` is None if they are unknown."""
    offered = Counter(saga for runner in (runners or {}).values() for saga in runner.sagas)
    states: defaultdict[str, Counter[str]] = defaultdict(Counter)
    failing, ownerless = Counter[str](), Counter[str]()
    for (saga, state, is_failing), count in runs.counts.items():
        states[saga][STATE_NAMES[state]] += count
        failing[saga] += count * is_failing
        if runners is not None and not offered[saga] and state < RunState.FINISHING:
            ownerless[saga] += count
    return [
        SagaSummary(saga, dict(states[saga]), failing[saga], ownerless[saga], None if runners is None else offered[saga])
        for saga in sorted({*states, *offered})
    ]
