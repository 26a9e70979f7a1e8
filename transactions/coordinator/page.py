"""The page at `/transactions`: what is unfinished, who is awaited, and since when. Made like the pages of `quorate verify`."""

from datetime import UTC, datetime
from typing import NamedTuple

from markupsafe import Markup

from quorate.cluster.http import templating
from quorate.transactions.records import State
from quorate.transactions.survey import STATES, Survey, Unfinished
from quorate.units import format_duration

PACKAGE = "quorate.transactions.coordinator"
WHY_LENGTH_MAX = 300
"""Of one row; `quorate transactions show` has all of it."""


class Row(NamedTuple):
    """One transaction, in words."""

    gid: str
    state: str
    kind: str
    """"heuristic", "awaited" or "undecided": its colour."""
    waits_for: str
    since: str
    next: str
    why: str


def render(survey: Survey, *, node: str, stale: str = "") -> str:
    """`stale`: why this is what the node itself has, instead of what the leader knows."""
    style = templating.source("style.css") + templating.source("transactions.css", PACKAGE)
    return (
        templating.environment(PACKAGE)
        .get_template("transactions.html")
        .render(
            style=Markup(style),
            policy=templating.policy(style, ""),
            node=node,
            stale=stale,
            count=survey.total,
            rows=[_row(each, survey.now_ms) for each in survey.shown],
            now=datetime.fromtimestamp(survey.now_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
        )
    )


def _row(each: Unfinished, now_ms: int) -> Row:
    transaction = each.transaction
    next_ms = min((awaited.next_ms for awaited in each.awaited if awaited.next_ms), default=0)
    if transaction.state == State.ACTIVE:
        kind, planned = "undecided", f"rolled back {_in(transaction.deadline_ms, now_ms)}"
    else:
        kind = "heuristic" if any(awaited.is_heuristic for awaited in each.awaited) else "awaited"
        planned = f"tried again {_in(next_ms, now_ms)}" if next_ms else ""
    since = format_duration(max(0, now_ms - each.since_ms))
    why = each.why if len(each.why) <= WHY_LENGTH_MAX else f"{each.why[:WHY_LENGTH_MAX]}..."
    return Row(transaction.gid, STATES[transaction.state], kind, each.waits_for, since, planned, why)


def _in(at_ms: int, now_ms: int) -> str:
    return f"in {format_duration(at_ms - now_ms)}" if at_ms > now_ms else "now"
