"""Renders the page at `/transactions`, which lists the unfinished transactions. It uses the same style as the reports of
`quorate verify`.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import NamedTuple

from markupsafe import Markup

from quorate.cluster.http import templating
from quorate.transactions.model.records import State
from quorate.transactions.model.status_report import STATES, StatusReport, UnfinishedTransaction
from quorate.units import format_duration

PACKAGE = "quorate.transactions.node"
REASON_LENGTH_MAX = 300
"""The maximum length of the reason in one row. `quorate transactions show` prints the full text."""


class TransactionRow(NamedTuple):
    """The text of one table row."""

    gid: str
    label: str
    state: str
    kind: str
    """The CSS class that determines the row's colour: "heuristic", "awaited" or "undecided"."""
    waits_for: str
    since: str
    next: str
    reason: str


def render(report: StatusReport, *, node: str, stale: str = "", shown: Callable[[str], str] = str) -> str:
    """Returns the page as HTML. If the report comes from this node instead of the leader, the `stale` argument gives the reason.

    `shown` returns the text that stands for an error.
    """
    style = templating.source("style.css") + templating.source("transactions.css", PACKAGE)
    return (
        templating.environment(PACKAGE)
        .get_template("transactions.html")
        .render(
            style=Markup(style),
            policy=templating.policy(style, ""),
            node=node,
            stale=stale,
            count=report.total,
            rows=[_row(each, report.labels.get(each.transaction.gid, ""), report.now_ms, shown) for each in report.shown],
            now=datetime.fromtimestamp(report.now_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
        )
    )


def _row(each: UnfinishedTransaction, label: str, now_ms: int, shown: Callable[[str], str]) -> TransactionRow:
    each = each._replace(awaited=tuple(awaited._replace(error=shown(awaited.error)) for awaited in each.awaited))
    transaction = each.transaction
    next_ms = min((awaited.next_ms for awaited in each.awaited if awaited.next_ms), default=0)
    if transaction.state == State.ACTIVE:
        kind, planned = "undecided", "" if transaction.is_restored else f"rollback {_relative_time(transaction.deadline_ms, now_ms)}"
    else:
        kind = "heuristic" if any(awaited.is_heuristic for awaited in each.awaited) else "awaited"
        planned = f"retry {_relative_time(next_ms, now_ms)}" if next_ms else ""
    since = format_duration(max(0, now_ms - each.since_ms))
    reason = each.reason if len(each.reason) <= REASON_LENGTH_MAX else f"{each.reason[:REASON_LENGTH_MAX]}..."
    state = "mixed" if transaction.is_mixed else "rolling back" if transaction.state == State.ROLLED_BACK else STATES[transaction.state]
    return TransactionRow(transaction.gid, label, state, kind, each.waits_for, since, planned, reason)


def _relative_time(at_ms: int, now_ms: int) -> str:
    return f"in {format_duration(at_ms - now_ms)}" if at_ms > now_ms else "now"
