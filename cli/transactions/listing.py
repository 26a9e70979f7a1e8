"""Formats the output of `quorate transactions`: the list of transactions, the timeline of one transaction, the locks and the outboxes.

Names, reasons and errors come from other programs, so their control characters are escaped before they reach the terminal.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from quorate.cli import output
from quorate.cli.output import Column
from quorate.text import visible
from quorate.transactions.model.records import DTM, BranchState, Mode, State
from quorate.transactions.model.status_report import (
    BRANCH_STATES,
    REASSIGNMENT_ADVICE,
    STATES,
    PendingBranch,
    StatusReport,
    UnfinishedTransaction,
    participant,
)
from quorate.units import format_duration
lazy from quorate.transactions.application.outbox.administration import OutboxStatus


def printable(text: str) -> str:
    """Returns the text with terminal control characters escaped."""
    return visible(text.encode("utf-8", "surrogatepass"))


def show_all(found: StatusReport) -> None:
    columns = [Column("TRANSACTION"), Column("DECIDED"), Column("SINCE", number=True), Column("WAITS FOR"), Column("WHY")]
    rows = [_row(each, found.now_ms) for each in found.shown]
    if found.labels:
        columns.insert(1, Column("LABEL"))
        rows = [[gid, printable(found.labels.get(gid, "")), *cells] for gid, *cells in rows]
    output.table(columns, rows)


def _row(each: UnfinishedTransaction, now_ms: int) -> list[str]:
    since = elapsed(each.since_ms, now_ms)
    return [each.transaction.gid, STATES[each.transaction.state], since, printable(each.waits_for), _reason(each.reason)]


def _reason(reason: str) -> str:
    return printable(REASSIGNMENT_ADVICE.sub("", reason))


def show_advice(found: StatusReport, addressed: Callable[[str], str]) -> None:
    """Prints each suggested command once, outside the table so that it can be copied. `addressed` adds the cluster's options to it."""
    for advice in dict.fromkeys(advice for each in found.shown for advice in REASSIGNMENT_ADVICE.findall(each.reason)):
        output.line()
        output.line(printable(addressed(advice)))


def show_one(each: UnfinishedTransaction, now_ms: int) -> None:
    """Prints the timeline and the branches of one transaction."""
    for line in _timeline(each, now_ms):
        output.line(line)
    if each.transaction.branches:
        columns = [Column("BRANCH"), Column("PARTICIPANT"), Column("STATE"), Column("ATTEMPTS", number=True), Column("NEXT"), Column("WHY")]
        output.line()
        output.line(output.plain_table(columns, _branches(each, now_ms)))


def _timeline(each: UnfinishedTransaction, now_ms: int) -> Iterator[str]:
    transaction = each.transaction
    initiator = "as a" if transaction.worker.startswith(DTM) else "by process"
    yield f"{local_time(transaction.began_ms)}  begun{f' {initiator} {printable(transaction.worker)}' if transaction.worker else ''}"
    if transaction.state == State.ACTIVE:
        yield f"{local_time(now_ms)}  undecided; waiting for {printable(each.waits_for)}"
        if transaction.is_restored:
            yield each.reason
        elif transaction.deadline_ms:
            fate = "checked back" if transaction.worker == f"{DTM}msg" else "rolled back"
            yield f"{local_time(transaction.deadline_ms)}  will be {fate} if still undecided"
    else:
        reason = f": {printable(transaction.reason)}" if transaction.reason else ""
        yield f"{local_time(transaction.decided_ms)}  {STATES[transaction.state]}{reason}"
        yield f"{local_time(now_ms)}  waiting for {printable(each.waits_for)} ({elapsed(each.since_ms, now_ms)} so far)"


def _branches(each: UnfinishedTransaction, now_ms: int) -> Iterator[list[str]]:
    awaited = {branch.branch: branch for branch in each.awaited}
    for id in awaited.keys() - {branch.id for branch in each.transaction.branches}:  # The check-back of a message
        yield [id, printable(awaited[id].participant), "check-back", *_attempts(awaited[id], now_ms)]
    for branch in each.transaction.branches:
        cells = [printable(branch.id), printable(participant(branch)), BRANCH_STATES[branch.state]]
        if (attempts := awaited.get(branch.id)) is None:
            yield [*cells, "", "", printable(branch.note)]
        else:
            yield [*cells, *_attempts(attempts, now_ms)]


def _attempts(pending: PendingBranch, now_ms: int) -> list[str]:
    return [str(pending.attempt_count), f"in {elapsed(now_ms, pending.next_ms)}" if pending.next_ms else "", _reason(pending.reason)]


class Lock(NamedTuple):
    """A transaction branch that holds database locks. It is either an AT branch, or an XA branch that is prepared or about to
    be prepared.
    """

    database: str
    branch: str
    gid: str
    state: str
    began_ms: int
    rows: str = ""
    """The rows that an AT branch has locked. Empty for an XA branch, because only the database knows which rows are locked."""


def locks_of(found: StatusReport, rows: Mapping[tuple[str, str], str]) -> list[Lock]:
    """Returns the branches that hold locks, sorted by database and then by age, oldest first. The `rows` argument is the result of
    `Administration.locks`.
    """
    locks = [
        Lock(
            branch.resource_name,
            branch.id,
            each.transaction.gid,
            STATES[each.transaction.state],
            each.transaction.began_ms,
            rows.get((each.transaction.gid, branch.id), ""),
        )
        for each in found.shown
        for branch in each.transaction.branches
        if (branch.mode == Mode.XA and branch.state == BranchState.OPEN) or (each.transaction.gid, branch.id) in rows
    ]
    return sorted(locks, key=lambda lock: (lock.database, lock.began_ms))


def show_locks(locks: list[Lock], now_ms: int) -> None:
    columns = [Column("DATABASE"), Column("TRANSACTION"), Column("BRANCH"), Column("BEGAN", number=True), Column("DECIDED"), Column("ROWS")]
    rows = [
        [
            printable(lock.database),
            lock.gid,
            printable(lock.branch),
            f"{elapsed(lock.began_ms, now_ms)} ago",
            lock.state,
            printable(lock.rows),
        ]
        for lock in locks
    ]
    output.table(columns, rows)


def elapsed(from_ms: int, to_ms: int) -> str:
    """Formats the time between two timestamps. A negative difference is shown as zero, because the timestamps can come from different
    clocks.
    """
    return format_duration(max(0, to_ms - from_ms))


def local_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000).astimezone().strftime("%Y-%m-%d %H:%M:%S")


def show_outboxes(statuses: Sequence[OutboxStatus]) -> None:
    """Prints the backlog of each outbox, followed by the dead letters."""
    counts = [Column("WAITING", number=True), Column("OLDEST", number=True)]
    rows = []
    for each in statuses:
        claimed = ", ".join(f"{printable(relay)} ({count:,})" for relay, count in each.claimed.items())
        oldest = format_duration(each.oldest_ms) if each.waiting else ""
        rows.append([each.database, f"{each.waiting:,}", oldest, claimed, printable(each.error or "")])
    output.table([Column("DATABASE"), *counts, Column("CLAIMED BY"), Column("LAST ERROR")], rows)
    letters = [(each.database, letter) for each in statuses for letter in each.dead_letters]
    if not letters:
        return
    output.line()
    columns = [Column("DEAD LETTER"), Column("DATABASE"), Column("TOPIC"), Column("KEY"), Column("ATTEMPTS", number=True)]
    output.table(
        [*columns, Column("AGE", number=True), Column("LAST ERROR")],
        [
            [
                *(printable(text) for text in (letter.id, database, letter.topic, letter.key or "")),
                f"{letter.attempts:,}",
                format_duration(letter.died_before_ms),
                printable(letter.error or ""),
            ]
            for database, letter in letters
        ],
    )
    if (more := sum(each.dead for each in statuses) - len(letters)) > 0:
        output.error_line(f"{more:,} more not shown; older dead letters are in the table quorate_dead_letters")
