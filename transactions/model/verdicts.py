"""Derives the reported outcome of a decided transaction from the state of its branches.

Invariant: `rolled back` is reported only when no change of the transaction is visible any more. The decision alone does not prove that,
because an AT undo can find that its rows have changed, and a compensation can fail or lack a process that is able to run it.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from quorate.backoff import Backoff
from quorate.transactions.model.commands import RESOLVED_AS_MIXED, AlreadyDecided, ShowResult
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import Branch, BranchState, Mode, State
from quorate.transactions.model.resources import TOPICS

POLL_BACKOFF_S = Backoff(0.01, 0.25)
"""The backoff between queries for the state of branches that other processes are undoing."""


class Verdict(NamedTuple):
    """The outcome of a transaction, with one line of text for each branch that has not followed the decision."""

    outcome: Outcome
    differences: tuple[str, ...] = ()


def verdict_of(decision: Outcome, branches: Iterable[Branch]) -> Verdict:
    """Returns the `Verdict` that results from the decision and from the `state` and `note` of each branch."""
    is_commit = decision is Outcome.COMMITTED
    differences, pending = [], []
    for branch in branches:
        if branch.contradicts(State.COMMITTED if is_commit else State.ROLLED_BACK):
            cause = "it has no cancel handler" if branch.mode == Mode.ACTION else "its database did not follow the decision"
            if branch.participant_name == TOPICS and branch.state == BranchState.HEURISTIC:
                cause = "the broker no longer retains the outcome; it has published the messages, unless an operator discarded them"
            differences.append(f"{branch.id}: {branch.note or cause}")
        elif branch.state == BranchState.OPEN and not is_commit and branch.mode != Mode.XA:  # A prepared change is not visible.
            pending.append(f"{branch.id} has not been undone yet" + (f" ({branch.note})" if branch.note else ""))
    outcome = Outcome.MIXED if differences else Outcome.ROLLING_BACK if pending else decision
    return Verdict(outcome, (*differences, *pending))


async def wait_for_verdict(log: CoordinatorLog, gid: str, decision: Outcome, *, finished: Mapping[str, Branch], wait_s: float) -> Verdict:
    """Returns the `Verdict` for all branches in the log. If the outcome is `ROLLING_BACK`, waits up to `wait_s` seconds for it to change.

    `finished` holds the branches that this process has finished. The log might not have recorded them yet.
    """
    loop = asyncio.get_running_loop()
    deadline, pause_s = loop.time() + wait_s, POLL_BACKOFF_S.first
    while True:
        found = await log.look_up(gid)
        if isinstance(found, AlreadyDecided) and found.reason == RESOLVED_AS_MIXED:
            return Verdict(Outcome.MIXED, (found.reason,))
        logged = {branch.id: branch for branch in found.transaction.branches} if isinstance(found, ShowResult) else {}
        verdict = verdict_of(decision, {**logged, **finished}.values())
        if verdict.outcome is not Outcome.ROLLING_BACK or loop.time() + pause_s > deadline:
            return verdict
        await asyncio.sleep(pause_s)
        pause_s = POLL_BACKOFF_S.after(pause_s)
