"""`quorate transactions`: lists unfinished transactions, and lets an operator retry, roll back or resolve them."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.transactions.connection import with_coordinator
from quorate.cli.transactions.databases import doctor, explain, outbox, work
from quorate.cli.transactions.messages import messages_app
from quorate.cli.transactions.run.command import run
from quorate.cli.transactions.services import allow, disallow, services
lazy from quorate.cli.transactions.listing import locks_of, printable, show_advice, show_all, show_locks, show_one
lazy from quorate.errors import Refused
lazy from quorate.transactions.model.administration import UNDO_WAIT_S, Administration
lazy from quorate.transactions.model.encoding import ResultTag
lazy from quorate.transactions.model.errors import Outcome
lazy from quorate.transactions.model.records import GID_LENGTH, RESOLUTIONS, State, is_gid
lazy from quorate.transactions.model.sagas.records import Run, RunState
lazy from quorate.transactions.model.sagas.report import as_json, condition
lazy from quorate.transactions.model.status_report import PendingBranch, StatusReport

LIMIT = 100
LIMIT_MAX = 1_000
"""The maximum number of transactions in one response."""

HELP = """Run distributed transactions, and show and manage the unfinished ones.

Without a subcommand, this lists the unfinished transactions, most urgent first. For key-value transactions, see `quorate txn`. For the
runs of durable sagas, which are listed here only while their handlers are pending, see `quorate sagas`.

Examples:

- `quorate transactions`
- `quorate transactions run --mode 2pc --demo`
- `quorate transactions show 019b4c2a7f003fa9c81d5e6b7a0912cd`
- `quorate transactions find --label "order 7"`
"""
transactions_app = typer.Typer(invoke_without_command=True, help=HELP, rich_markup_mode="markdown")

GidArgument = Annotated[str, typer.Argument(metavar="GID", show_default=False, help="The transaction id.")]


@transactions_app.callback()
@common_options()
def transactions(
    invocation: Invocation,
    limit: Annotated[
        int, typer.Option("--limit", metavar="N", min=1, max=LIMIT_MAX, help="The maximum number of transactions to list.")
    ] = LIMIT,
) -> None:
    found = _with_log(invocation, lambda log: log.status(limit=limit, timeout=invocation.timeout))
    if invocation.json:
        output.document(found.as_json())
        return
    if not found.shown:
        output.line("no unfinished transactions")
        return
    show_all(found)
    show_advice(found, invocation.addressed)
    if found.total > len(found.shown):
        output.error_line(f"{found.total - len(found.shown):,} more not shown; use --limit to show up to {LIMIT_MAX:,}")


@transactions_app.command("show")
@common_options()
def show(invocation: Invocation, gid: GidArgument) -> None:
    """Show the timeline of one transaction, and the next attempt and last error of each pending branch.

    The exit code is 1 if the coordinator has no record of the transaction.

    Example:

    - `quorate transactions show 019b4c2a7f003fa9c81d5e6b7a0912cd`
    """
    _check(gid)

    async def ask(log: Administration) -> tuple[Run | None, StatusReport, Outcome]:
        saga_run = await log.run_of(gid, timeout=invocation.timeout)
        report = await log.status(gid=gid, limit=1, timeout=invocation.timeout)
        return saga_run, report, await log.current_outcome(gid, timeout=invocation.timeout)

    saga_run, found, outcome = _with_log(invocation, ask)
    is_known = outcome is not Outcome.UNKNOWN
    label = saga_run.key if saga_run else found.labels.get(gid)
    if label and not invocation.json:
        output.line(f"label: {printable(label)}")
    if invocation.json:
        document = found.shown[0].as_json() if found.shown else {"gid": gid, "state": outcome.value if is_known else None}
        document |= {"outcome": outcome.value, "finished": not found.shown, "known": is_known, "label": label}
        output.document(document | ({"finished": saga_run.state == RunState.ENDED, "run": as_json(saga_run)} if saga_run else {}))
    elif found.shown:
        output.line(f"outcome: {outcome.value}")
        show_one(found.shown[0], found.now_ms)
        show_advice(found, invocation.addressed)
    elif saga_run:
        output.line(invocation.addressed(f"{outcome.value}; {_run_advice(saga_run)}"))
    elif is_known:
        output.line(f"{outcome.value}; all branches have finished")
    else:
        output.line("no record of this transaction; it never existed, did not need the coordinator, or ended too long ago")
    if not is_known:
        raise ExitWith(Exit.NO)


@transactions_app.command("find")
@common_options()
def find(
    invocation: Invocation,
    label: Annotated[
        str | None, typer.Option("--label", metavar="TEXT", help="Find the transactions with this label, including those that have ended.")
    ] = None,
    action: Annotated[
        str | None, typer.Option("--action", metavar="NAME", help="Find the transactions and runs that may still need this action.")
    ] = None,
) -> None:
    """Find transactions by their label, or by an action that they have called, and show their outcomes.

    At most 100 transactions are listed. The exit code is 1 if there are none.

    Examples:

    - `quorate transactions find --label "order 7"`
    - `quorate transactions find --action shop.reserve`
    """
    if label is not None and action is None:
        found = _with_log(invocation, lambda log: log.with_label(label, limit=LIMIT, timeout=invocation.timeout))
    elif action and label is None:
        found = _with_log(invocation, lambda log: log.with_action(action, limit=LIMIT, timeout=invocation.timeout))
    else:
        raise UsageError("pass either --label or --action")
    if invocation.json:
        output.document([{"gid": gid, "outcome": outcome.value} for gid, outcome in found.items()])
    elif found:
        output.table([output.Column("TRANSACTION"), output.Column("OUTCOME")], [[gid, outcome.value] for gid, outcome in found.items()])
    else:
        output.line("no such transactions")
    if not found:
        raise ExitWith(Exit.NO)


@transactions_app.command("locks")
@common_options()
def locks(invocation: Invocation) -> None:
    """Show the transactions that hold locks in databases.

    An XA branch is listed if it is prepared or about to be. An AT branch is listed with the rows that it has changed. The exit code
    is 4 if there are too many transactions to examine all of them.

    Example:

    - `quorate transactions locks`
    """

    async def ask(log: Administration) -> tuple[StatusReport, dict[tuple[str, str], str]]:
        return await log.status(limit=LIMIT_MAX, timeout=invocation.timeout), await log.locks(timeout=invocation.timeout)

    found, rows = _with_log(invocation, ask)
    held = locks_of(found, rows)
    if invocation.json:
        output.document([lock._asdict() for lock in held])
    elif held:
        show_locks(held, found.now_ms)
    else:
        output.line("no transaction holds locks")
    if found.total > len(found.shown):
        omission = f"only the {len(found.shown):,} most urgent of {found.total:,} unfinished transactions were examined"
        require_complete([omission], "repeat the command once those have finished", has_acted=True)


@transactions_app.command("retry")
@common_options()
def retry(
    invocation: Invocation,
    gid: Annotated[str | None, typer.Argument(metavar="GID", show_default=False, help="The transaction id.")] = None,
    database: Annotated[str | None, typer.Option("--database", metavar="NAME", help="Retry all branches in this database.")] = None,
) -> None:
    """Retry the pending branches of a transaction or a database immediately, without waiting for the backoff.

    The exit code is 1 if there are no pending branches. If no connected process can finish a branch, it is 5, or 4 if others are retried.

    Examples:

    - `quorate transactions retry 019b4c2a7f003fa9c81d5e6b7a0912cd`
    - `quorate transactions retry --database bank`
    """
    if (gid is None) == (database is None):
        raise UsageError("pass either a transaction id or --database")
    if gid is not None:
        _check(gid)

    async def ask(log: Administration) -> tuple[int, StatusReport]:
        count = await log.retry(gid=gid or "", database=database or "", timeout=invocation.timeout)
        return count, await log.status(gid=gid or "", limit=LIMIT_MAX, timeout=invocation.timeout)

    count, found = _with_log(invocation, ask)
    awaited = [pending for each in found.shown for pending in each.awaited if not pending.is_heuristic]
    awaited = [pending for pending in awaited if gid or pending.participant == f"database {database}"]
    ownerless = [pending for pending in awaited if pending.worker_count == 0]
    is_cut_short = not gid and found.total > len(found.shown)
    count = 0 if is_cut_short and ownerless and ownerless == awaited else max(0, count - len(ownerless))
    if invocation.json:
        output.document({"branches": count})
    elif count:
        output.line(f"retrying {'1 branch' if count == 1 else f'{count:,} branches'} now")
    elif not ownerless:
        output.line("no pending branches")
    _require_finished(invocation, ownerless, "cannot be retried", has_acted=count > 0)
    if not count:
        if gid and (saga_run := _with_log(invocation, lambda log: log.run_of(gid, timeout=invocation.timeout))):
            output.error_line(invocation.addressed(_run_advice(saga_run)))
        raise ExitWith(Exit.NO)


@transactions_app.command("reassign")
@common_options()
def reassign(
    invocation: Invocation,
    old: Annotated[str, typer.Option("--from", metavar="OWNER", show_default=False, help="The owner for which the branches are waiting.")],
    new: Annotated[str, typer.Option("--to", metavar="OWNER", show_default=False, help="The connected owner that is to finish them.")],
) -> None:
    """Hand the waiting actions of a service that has been renamed or moved to its new owner, and wait for them to finish.

    `quorate transactions` prints this command with both owners. The new owner runs its own confirm and cancel handlers, so it must be the
    same service. The exit code is 1 if no branch is waiting or some are still unfinished, and 5 if none can be reassigned.

    Example:

    - `quorate transactions reassign --from srv/shop-41/steps --to shop`
    """
    if not old or not new:
        raise UsageError("--from and --to must not be empty; `quorate transactions` shows the owners")
    waiting, reassigned, unfinished = _with_log(invocation, lambda log: log.reassign(old, new, timeout=invocation.timeout))
    state = f"{unfinished:,} still unfinished, and `quorate transactions` shows why" if unfinished else "all have finished"
    text = f"reassigned {reassigned:,} of {waiting:,} branches to {new}; {state}" if waiting else f"no branch is waiting for {old}"
    invocation.report({"waiting": waiting, "reassigned": reassigned, "unfinished": unfinished}, invocation.addressed(text))
    if unfinished or not waiting:
        raise ExitWith(Exit.NO)


@transactions_app.command("commit")
@common_options()
def commit(invocation: Invocation, gid: GidArgument) -> None:
    """Commit a transaction that was undecided in the backup from which this cluster was restored.

    First check in its databases and services that it did commit. The exit code is 4 if the outcome is mixed or a branch has not
    finished yet, and 5 for any other transaction.

    Example:

    - `quorate transactions commit 019b4c2a7f003fa9c81d5e6b7a0912cd`
    """
    _check(gid)
    outcome = _with_log(invocation, lambda log: log.commit_restored(gid, timeout=invocation.timeout))
    invocation.report({"gid": gid, "outcome": outcome.value}, outcome.value)
    _require_followed(invocation, gid, outcome)


@transactions_app.command("rollback")
@common_options()
def rollback(
    invocation: Invocation,
    gid: GidArgument,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="The reason to record with the transaction.")
    ] = "rolled back by an operator",
) -> None:
    """Roll back an undecided transaction, or cancel the run of a durable saga that has this id.

    The exit code is 1 if the coordinator has no record of the transaction, and 5 if it has already been committed. It is 4 if the outcome
    is mixed, or if a branch has not finished yet. Such a branch follows the decision later, and keeps its locks until then.

    Example:

    - `quorate transactions rollback 019b4c2a7f003fa9c81d5e6b7a0912cd --reason "the import was stopped"`
    """
    _check(gid)

    async def roll_back(log: Administration) -> tuple[bool, Outcome, str]:
        known = await log.known(gid, timeout=invocation.timeout)
        if known.tag in (ResultTag.UNKNOWN, ResultTag.FORGOTTEN):
            return False, known.outcome, known.reason
        decision, recorded_reason = await log.decide(gid, commit=False, reason=reason, timeout=invocation.timeout)
        wait_s = min(UNDO_WAIT_S, invocation.timeout)
        outcome = await log.outcome_after(gid, decision, wait_s=wait_s)
        if decision is Outcome.COMMITTED:
            mixed = " with a mixed outcome" if outcome is Outcome.MIXED else ""
            raise Refused(f"transaction {gid} has been committed{mixed} and cannot be rolled back")
        return True, outcome, recorded_reason

    is_known, outcome, recorded_reason = _with_log(invocation, roll_back)
    invocation.report(
        {"gid": gid, "known": is_known, "outcome": outcome.value if is_known else None, "reason": recorded_reason},
        f"{outcome.value}{f': {printable(recorded_reason)}' if recorded_reason else ''}"
        if is_known
        else "no such transaction, or it ended long ago",
    )
    if not is_known:
        raise ExitWith(Exit.NO)
    _require_followed(invocation, gid, outcome)


def _require_followed(invocation: Invocation, gid: str, outcome: Outcome) -> None:
    """Fails the command unless every branch has followed the decision, or does so shortly."""
    if outcome is Outcome.MIXED:
        raise ExitWith(Exit.UNCERTAIN)
    awaited = _with_log(invocation, lambda log: log.wait_for_branches(gid, timeout=invocation.timeout))
    _require_finished(invocation, awaited, "has not followed the decision yet", has_acted=True)


def _require_finished(invocation: Invocation, awaited: Sequence[PendingBranch], problem: str, *, has_acted: bool) -> None:
    omissions = dict.fromkeys(f"{each.participant} {problem} ({each.reason})" for each in awaited)
    hint = "`quorate transactions` shows the progress"
    if any(each.worker_count == 0 and not each.is_heuristic for each in awaited):
        hint = "start the application, or for a database, `quorate transactions work --database NAME=env:VARIABLE`"
    require_complete(list(omissions), invocation.addressed(hint), has_acted=has_acted)


@transactions_app.command("resolve")
@common_options()
def resolve(
    invocation: Invocation,
    gid: GidArgument,
    branch: Annotated[
        str, typer.Argument(metavar="BRANCH", show_default=False, help="The branch ID, as shown by `quorate transactions show`.")
    ],
    outcome: Annotated[str, typer.Argument(metavar="committed|rolled-back", show_default=False, help="The actual outcome of the branch.")],
    reason: Annotated[
        str,
        typer.Option("--reason", metavar="TEXT", show_default=False, help="How you determined the outcome. This is recorded in the log."),
    ],
) -> None:
    """Record the outcome of a branch that cannot be finished or that has a heuristic outcome.

    The branch is not retried afterwards. This command does not change the database or service, so inspect and repair it first. If the
    outcome differs from the transaction's decision, the transaction ends as `mixed` and keeps its idempotency key. The exit code is then
    still 0, unless an unfinished upgrade prevents `mixed` from being recorded, which gives 4.

    Example:

    - `quorate transactions resolve 019b4c2a7f003fa9c81d5e6b7a0912cd bank rolled-back --reason "restored from yesterday's backup"`
    """
    if (state := {"committed": State.COMMITTED, "rolled-back": State.ROLLED_BACK}.get(outcome)) is None:
        raise UsageError(f"the outcome must be `committed` or `rolled-back`, got {outcome!r}")
    _check(gid)
    note = RESOLUTIONS[state] + reason

    async def record(log: Administration) -> tuple[str, bool]:
        """Returns the decision, and whether the log can record a mixed outcome."""
        await log.alive()
        decision = (await log.known(gid, timeout=invocation.timeout)).outcome.value
        await log.resolve(gid, branch, note, timeout=invocation.timeout)
        return decision, log.is_upgraded

    decision, records_mixed = _with_log(invocation, record)
    is_mixed = not note.startswith(decision)
    remark = f" against the decision ({decision}), so the outcome is mixed" if is_mixed else ""
    invocation.report({"gid": gid, "branch": branch, "note": note}, f"branch {printable(branch)} is resolved{remark}")
    if is_mixed and not records_mixed:
        omission = f"the outcome is mixed, but it will be reported as `{decision}`"
        require_complete([omission], "mixed outcomes are recorded only after `quorate upgrade finish`", has_acted=True)


transactions_app.command("services")(services)
transactions_app.command("allow")(allow)
transactions_app.command("disallow")(disallow)
transactions_app.command("run")(run)
transactions_app.command("doctor")(doctor)
transactions_app.command("work")(work)
transactions_app.command("explain")(explain)
transactions_app.command("outbox")(outbox)
transactions_app.add_typer(messages_app, name="messages")


def _with_log[T](invocation: Invocation, work: Callable[[Administration], Awaitable[T]]) -> T:
    return with_coordinator(invocation, lambda client: work(Administration(client)))


def _run_advice(saga_run: Run) -> str:
    return f"this is a run of a durable saga in the state `{condition(saga_run)}`; see `quorate sagas show {saga_run.gid}`"


def _check(gid: str) -> None:
    if not is_gid(gid):
        raise UsageError(
            f"GID must be {GID_LENGTH} hexadecimal digits, got {gid!r}; `quorate transactions` lists them, and `find --label` finds one"
        )


def add_to(app: typer.Typer) -> None:
    app.add_typer(transactions_app, name="transactions", rich_help_panel="Transactions")
