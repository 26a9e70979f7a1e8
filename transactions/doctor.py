"""Checks that a database is set up for transactions, and finds prepared branches that no process will finish.

Nothing is changed unless the caller requests it. An orphan is a prepared branch of this coordinator whose transaction is not in the log. A
branch is reported as an orphan only if it is found in two separate passes. Each pass lists the prepared branches and then performs a
linearizable read of the log.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple

from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, QuorateError
from quorate.sql_tables import CONTENTS
from quorate.transactions.administration import Administration, OutcomeLookup
from quorate.transactions.encoding import ResultTag
from quorate.transactions.errors import Outcome
from quorate.transactions.resources import BranchId, BranchResult
from quorate.transactions.sql.connections import Connections
from quorate.transactions.sql.database import FINISH_TIMEOUT_S, Mode, SqlDatabase
from quorate.transactions.sql.dialect import Failure
from quorate.transactions.sql.evidence import Evidence
from quorate.transactions.sql.results import Results
from quorate.transactions.sql.tables import Tables
from quorate.transactions.sql.witnesses import REMEDY, describe_loss

PASS_INTERVAL_S = 1.0
"""The delay between the two passes that search for orphans. If a process is already finishing a branch, the delay gives it time
to do so.
"""


class Finding(NamedTuple):
    """The result of one check."""

    database: str
    what: str
    is_fine: bool
    detail: str = ""

    def as_json(self) -> dict[str, Any]:
        return self._asdict()


class Orphan(NamedTuple):
    """A prepared branch that no process will finish."""

    branch: BranchId
    known: OutcomeLookup

    @property
    def reason(self) -> str:
        match self.known.tag:
            case ResultTag.UNKNOWN:
                return "the log has no record of its transaction"
            case ResultTag.FORGOTTEN:
                return "its transaction is too old, and the outcome is no longer retained"
            case _:
                return f"its transaction has ended: {self.known.outcome.value}"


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
    branch stays prepared.
    """
    try:
        database = SqlDatabase(name, address, mode="xa" if mode == "xa" else "at")
    except QuorateError as error:
        return [Finding(name, "settings", False, error.message)]
    try:
        return await _examine(database, log, mode, all_addresses, finish=finish, has_sagas=has_sagas)
    finally:
        await database.close()


async def _examine(
    database: SqlDatabase, log: Administration, mode: Mode, all_addresses: Mapping[str, str], *, finish: bool, has_sagas: bool
) -> list[Finding]:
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
        return [*findings, Finding(name, "tables and rights" if findings else "settings", False, error.message)]
    findings.append(Finding(name, "tables and rights", True, f"used by this coordinator, {log.id}; its identity is {database.identity}"))
    if mode != "xa":
        return findings
    orphans = await _orphans(database, log)
    if not orphans:
        findings.append(Finding(name, "orphans", True, "none"))
    for orphan in orphans:
        findings.append(
            await _finish_orphan(database, orphan, all_addresses)
            if finish
            else Finding(name, "orphan", False, f"{orphan.branch}: {orphan.reason}")
        )
    return findings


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
    """Raises BadRequest if the database user lacks the privileges to create or use `quorate_undo`.

    The message lists the statements that grant the privileges on all of Quorate's tables.
    """
    from quorate.transactions.at.resource_manager import IMAGE_DIALECTS  # Only AT mode needs sqlglot.
    from quorate.transactions.at.undo_table import UndoTable

    undo = UndoTable(database.dialect, IMAGE_DIALECTS[database.engine.dialect.name](), tables)
    try:
        await tables.dry_run_statements(connection, undo.probes, [undo.create])
    except BadRequest:
        raise undo.missing_privileges() from None


async def _orphans(database: SqlDatabase, log: Administration) -> list[Orphan]:
    first = {orphan.branch for orphan in await _orphan_candidates(database, log)}
    if not first:
        return []
    await asyncio.sleep(PASS_INTERVAL_S)
    return [orphan for orphan in await _orphan_candidates(database, log) if orphan.branch in first]


async def _orphan_candidates(database: SqlDatabase, log: Administration) -> list[Orphan]:
    """Performs one pass of the search for orphans.

    The pass lists the prepared branches first and reads the log afterwards. A branch is always registered in the log before it is prepared.
    If a listed branch belongs to an unfinished transaction, the read therefore finds that transaction.
    """
    found = []
    for branch in await database.prepared():
        if branch.coordinator == log.id:
            known = await log.known(branch.gid)
            if known.tag != ResultTag.OK:
                found.append(Orphan(branch, known))
    return found


async def _finish_orphan(database: SqlDatabase, orphan: Orphan, all_addresses: Mapping[str, str]) -> Finding:
    """Finishes an orphan if its outcome is proven. That no database shows a commit is no proof, because one may not have been searched."""
    commit, reason = orphan.known.outcome is Outcome.COMMITTED, orphan.reason
    try:
        if orphan.known.outcome is Outcome.UNKNOWN:
            if not (witness := await _database_that_committed(orphan.branch.gid, all_addresses)):
                return Finding(database.name, "orphan", False, f"{orphan.branch}: {reason}, {_advice(database, orphan.branch)}")
            commit, reason = True, f"another branch of its transaction has committed in {witness}"
        finished = await database.finish(orphan.branch, commit=commit, details={})
    except QuorateError as error:
        return Finding(database.name, "orphan", False, f"{orphan.branch}: {error.message}")
    return Finding(database.name, "orphan", finished is not BranchResult.HEURISTIC, f"{orphan.branch}: {finished.value}, because {reason}")


def _advice(database: SqlDatabase, branch: BranchId) -> str:
    commit, rollback = (database.dialect.finishing(branch, commit=each) for each in (True, False))
    return (
        "and no given database shows that it committed. Add its other databases with --database. Otherwise, check what its other "
        f"participants did, and run `{commit}` or `{rollback}` in this database"
    )


async def _database_that_committed(gid: str, addresses: Mapping[str, str]) -> str | None:
    """Returns the name of a database whose rows prove that the transaction committed. Raises QuorateError if one cannot be searched."""
    for name, address in addresses.items():
        connections = Connections(name, address)
        try:
            async with connections.control() as connection:
                tables = await connections.tables(connection)
                if await tables.coordinator_id(connection):
                    evidence = await Evidence.open(connections.dialect, tables.branches, connection)
                    async with evidence.transaction(connection, timeout=FINISH_TIMEOUT_S):
                        if await tables.shows_commit(connection, gid):
                            return name
        finally:
            await connections.close()
    return None
