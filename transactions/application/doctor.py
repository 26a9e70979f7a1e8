"""Checks that a database is set up for transactions, and finds prepared branches that no process will finish.

Nothing is changed unless the caller requests it. A branch is reported only if it is prepared in two separate passes. Each pass lists the
prepared branches and then performs a linearizable read of the log. An orphan is such a branch that the log does not wait for.

Invariant: every such branch is a finding, whichever coordinator it belongs to and whichever other check has failed.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple

from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.sql_tables import CONTENTS
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import FINISH_TIMEOUT_S, Mode, SqlDatabase
from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.application.sql.evidence import Evidence
from quorate.transactions.application.sql.results import Results
from quorate.transactions.application.sql.tables import Tables
from quorate.transactions.application.sql.witnesses import REMEDY, describe_loss
from quorate.transactions.model import records
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.commands import RESOLVED_AS_MIXED
from quorate.transactions.model.encoding import ResultTag
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.records import ACTIVE, AS_DECIDED, OUTCOMES, RESOLUTIONS, BranchState
from quorate.transactions.model.resources import BranchId, BranchResult
from quorate.transactions.model.status_report import UnfinishedTransaction
lazy from quorate.transactions.application.at.resource_manager import IMAGE_DIALECTS
lazy from quorate.transactions.application.at.sql import SqlExecutor
lazy from quorate.transactions.application.at.undo_table import UndoTable

PASS_INTERVAL_S = 1.0
"""The delay between the two passes that search for orphans. If a process is already finishing a branch, the delay gives it time
to do so.
"""
IN_USE = "tables and rights"
"""The name of the check that opens the database."""


class Finding(NamedTuple):
    """The result of one check."""

    database: str
    what: str
    is_fine: bool
    detail: str = ""

    def as_json(self) -> dict[str, Any]:
        return self._asdict()


class Prepared(NamedTuple):
    """A prepared branch, and what the log says about it."""

    branch: BranchId
    reason: str
    outcome: Outcome
    """UNDECIDED if the log still waits for the branch. Otherwise, the branch is an orphan, and this is the outcome that it should have."""
    is_resolved: bool = False
    """True if an operator has recorded `outcome` for this very branch."""


async def examine(
    name: str,
    address: str,
    log: Administration,
    *,
    finish: bool,
    mode: Mode = "xa",
    all_addresses: Mapping[str, str],
    has_sagas: bool = False,
) -> list[Finding]:
    """Checks that a database meets the requirements of the given mode, and returns the findings.

    If `finish` is true, it also commits or rolls back each orphaned branch, according to the outcome of the branch's transaction.
    If the log has no record of that outcome, the databases in `all_addresses` are searched for a commit. Without such proof, the
    branch stays prepared, as it does if the log and the databases disagree.
    """
    try:
        database = SqlDatabase(name, address, mode="xa" if mode == "xa" else "at")
    except QuorateError as error:
        return [Finding(name, "settings", False, error.message)]
    try:
        findings = await _check_setup(database, log, mode, has_sagas=has_sagas)
        is_open = findings[-1].is_fine and findings[-1].what == IN_USE
        try:
            found = await _lingering(database, log) if database.dialect.has_xa else []
        except QuorateError as error:  # The other modes need no privilege to list branches, and an earlier finding may name the cause.
            is_news = mode == "xa" and all(each.is_fine for each in findings)
            return [*findings, Finding(name, "orphans", False, error.message)] if is_news else findings
        if is_open and mode == "xa" and not found:
            findings.append(Finding(name, "orphans", True, "none"))
        for each in found:
            if each.outcome is Outcome.UNDECIDED:
                findings.append(Finding(name, "prepared", False, f"{each.branch}: {each.reason}"))
            elif finish:
                findings.append(await _finish_orphan(database, each, all_addresses, is_open=is_open))
            else:
                findings.append(Finding(name, "orphan", False, f"{each.branch}: {each.reason}; run doctor with --finish-orphans"))
        return findings
    finally:
        await database.close()


async def _check_setup(database: SqlDatabase, log: Administration, mode: Mode, *, has_sagas: bool) -> list[Finding]:
    name = database.name
    findings: list[Finding] = []
    try:
        async with database.connections.control() as connection:
            tables = await database.connections.tables(connection)
            product = database.dialect.product(connection)
            durability = await database.dialect.durability(connection)
            if mode == "xa":
                await database.dialect.check_xa(connection)
                findings.append(Finding(name, "settings", True, f"{product} supports prepared transactions; {durability}"))
                await tables.check_recovery(connection)
            else:
                findings.append(Finding(name, "settings", True, f'{product} supports mode="{mode}"; {durability}'))
            if mode == "at":
                await _dry_run_undo(database, tables, connection)
            await tables.dry_run(connection)
            if has_sagas:
                await Results(database.connections, tables).dry_run(connection)
            if lost := await _lost_tables(database, connection):
                findings.append(Finding(name, "tables", False, f"{'; '.join(map(describe_loss, lost))}. {REMEDY}"))
                if "quorate_branches" in lost:
                    return findings
            if not await tables.coordinator_id(connection):
                findings.append(
                    Finding(name, "tables", True, "not used yet; the tables are created when an application declares this database")
                )
                return findings
        await database.open(log.id, creates_identity=False)
    except QuorateError as error:
        return [*findings, Finding(name, IN_USE if findings else "settings", False, error.message)]
    return [*findings, Finding(name, IN_USE, True, f"used by this coordinator, {log.id}; its identity is {database.identity}")]


async def _lost_tables(database: SqlDatabase, connection: AsyncConnection) -> list[str]:
    lost = []
    for table in CONTENTS:
        try:
            if await connection.run_sync(database.dialect.has_lost, table):
                lost.append(table)
        except DBAPIError as error:
            if database.dialect.failure(error) is not Failure.FORBIDDEN:  # This user may have no need for the table.
                raise
    return lost


async def _dry_run_undo(database: SqlDatabase, tables: Tables, connection: AsyncConnection) -> None:
    """Raises BadRequest if the database user lacks the privileges to create or use `quorate_undo`, or to see foreign keys.

    The message lists the statements that grant the privileges on all of Quorate's tables.
    """
    images = IMAGE_DIALECTS[database.engine.dialect.name]()
    undo = UndoTable(database.dialect, images, tables)
    try:
        await tables.dry_run_statements(connection, undo.probes, [undo.create])
    except BadRequest:
        raise undo.missing_privileges() from None
    await connection.run_sync(lambda synchronous: images.check_privileges(SqlExecutor(synchronous)))


async def _lingering(database: SqlDatabase, log: Administration) -> list[Prepared]:
    """Returns the branches that are prepared in both passes.

    A branch is always registered in the log before it is prepared, so a later read of the log finds its transaction.
    """
    if not (first := await _branches(database, log.id)):
        return []
    await asyncio.sleep(PASS_INTERVAL_S)
    found = [await _look_up(database, log, branch) for branch in await _branches(database, log.id) if branch in first]
    remaining = await database.prepared()  # The log may have answered that a transaction has ended because the branch just has.
    return [each for each in found if each.branch in remaining]


async def _branches(database: SqlDatabase, coordinator: str) -> list[BranchId]:
    """Lists the prepared branches, except those that another coordinator has in another database of the same server."""
    found = await database.prepared()
    async with database.connections.control() as connection:
        tables = await database.connections.tables(connection)
        return [each for each in found if each.coordinator == coordinator or await tables.may_hold(connection, each)]


async def _look_up(database: SqlDatabase, log: Administration, branch: BranchId) -> Prepared:
    if branch.coordinator != log.id:
        return Prepared(branch, f"it belongs to coordinator {branch.coordinator}, which alone has its decision", Outcome.UNKNOWN)
    known = await log.known(branch.gid)
    if known.tag == ResultTag.OK:
        if shown := (await log.status(gid=branch.gid, limit=1)).shown:
            return _of_unfinished(database.name, branch, shown[0])
        known = await log.known(branch.gid)
    if known.tag == ResultTag.UNKNOWN:
        return Prepared(branch, "the log has no record of its transaction", Outcome.UNKNOWN)
    if known.tag == ResultTag.FORGOTTEN:
        return Prepared(branch, "its transaction is too old, and the outcome is no longer retained", Outcome.UNKNOWN)
    if known.reason == RESOLVED_AS_MIXED:
        return Prepared(branch, "an operator has resolved its transaction as mixed, and the log does not retain how", Outcome.MIXED)
    return Prepared(branch, f"its transaction has ended: {known.outcome.value}", known.outcome)


def _of_unfinished(name: str, branch: BranchId, unfinished: UnfinishedTransaction) -> Prepared:
    transaction, show = unfinished.transaction, f"see `quorate transactions show {branch.gid}`"
    if transaction.state == ACTIVE:
        return Prepared(branch, f"its transaction waits for {unfinished.waits_for}; {show}", Outcome.UNDECIDED)
    decision = OUTCOMES[transaction.state]
    for pending in unfinished.awaited:
        if pending.branch == branch.branch:
            needs_worker = pending.worker_count == 0 and not pending.is_heuristic
            advice = f"start an application that declares {name}, or run `quorate transactions work` with this --database"
            reason = f"its transaction is {decision.value}; {pending.reason}; {advice if needs_worker else show}"
            return Prepared(branch, reason, Outcome.UNDECIDED)
    for recorded in transaction.branches:
        if recorded.id != branch.branch:
            continue
        if recorded.state == AS_DECIDED[transaction.state]:
            return Prepared(branch, f"its transaction is {decision.value}", decision)
        for state, prefix in RESOLUTIONS.items():
            if recorded.state == BranchState.RESOLVED and recorded.note.startswith(prefix):
                return Prepared(branch, f"an operator has resolved it as {OUTCOMES[state].value}", OUTCOMES[state], is_resolved=True)
    return Prepared(branch, f"its transaction is {decision.value}, but the log has no such outcome for this branch", Outcome.MIXED)


async def _finish_orphan(database: SqlDatabase, orphan: Prepared, all_addresses: Mapping[str, str], *, is_open: bool) -> Finding:
    """Finishes an orphan if its outcome is proven. That no database shows a commit is no proof, because one may not have been searched."""
    branch, outcome, reason = orphan.branch, orphan.outcome, orphan.reason
    try:
        if outcome in (Outcome.UNKNOWN, Outcome.ROLLED_BACK) and not orphan.is_resolved:
            witness = await _database_that_committed(branch.gid, all_addresses)
            proof = f"another branch of its transaction has committed in {witness}"
            if witness:
                outcome, reason = (Outcome.COMMITTED, proof) if outcome is Outcome.UNKNOWN else (Outcome.MIXED, f"{reason}, but {proof}")
            elif outcome is Outcome.UNKNOWN:
                reason += ", and no given database shows that it committed. Add any other databases of the transaction with --database"
        if outcome not in (Outcome.COMMITTED, Outcome.ROLLED_BACK):
            commit, rollback = (database.dialect.finishing(branch, commit=each) for each in (True, False))
            advice = f"To finish it by hand, check what its other participants did, and run `{commit}` or `{rollback}` in this database"
            return Finding(database.name, "orphan", False, f"{branch}: {reason}. {advice}")
        finished = await _finish(database, branch, commit=outcome is Outcome.COMMITTED, is_open=is_open)
    except QuorateError as error:
        return Finding(database.name, "orphan", False, f"{branch}: {error.message}")
    return Finding(database.name, "orphan", finished is not BranchResult.HEURISTIC, f"{branch}: {finished.value}, because {reason}")


async def _finish(database: SqlDatabase, branch: BranchId, *, commit: bool, is_open: bool) -> BranchResult:
    """Commits or rolls back a branch. In a database that this coordinator cannot open, it writes nothing to Quorate's tables."""
    if is_open:
        return await database.finish(branch, commit=commit, details={})
    await database.finish_again(branch, records.Mode.XA, commit=commit)
    if branch in await database.prepared():
        raise Unavailable("another connection still holds the branch; stop the process that prepared it")
    return BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK


async def _database_that_committed(gid: str, addresses: Mapping[str, str]) -> str | None:
    """Returns the name of a database whose rows prove that the transaction committed. Raises QuorateError if one cannot be searched."""
    for name, address in addresses.items():
        connections = Connections(name, address)
        try:
            async with connections.control() as connection:
                tables = await connections.tables(connection)
                if await tables.has_branches(connection):
                    evidence = await Evidence.open(connections.dialect, tables.branches, connection)
                    async with evidence.transaction(connection, timeout=FINISH_TIMEOUT_S):
                        if await tables.shows_commit(connection, gid):
                            return name
        finally:
            await connections.close()
    return None
