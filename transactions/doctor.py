"""Is a database fit for transactions, and does it hold branches that nobody will finish?

The rule: nothing is changed unless asked for. An orphan is a prepared branch of this coordinator whose transaction the log does not have:
seen in the database twice, with a linearizable read of the log after each.
"""

import asyncio
from typing import Any, NamedTuple

from quorate.cluster.wire.errors import QuorateError
from quorate.transactions.administration import Administration, Known
from quorate.transactions.databases.database import SqlDatabase
from quorate.transactions.errors import Outcome
from quorate.transactions.records import Answer
from quorate.transactions.resources import BranchId

PASSES_S = 1.0
"""Between the two looks: a branch that is just being finished is gone by then."""


class Finding(NamedTuple):
    """One thing that was looked at."""

    database: str
    what: str
    is_fine: bool
    detail: str = ""

    def as_json(self) -> dict[str, Any]:
        return self._asdict()


class Orphan(NamedTuple):
    """A prepared branch that nobody will finish."""

    branch: BranchId
    known: Known

    @property
    def why(self) -> str:
        match self.known.answer:
            case Answer.UNKNOWN:
                return "the log has never heard of its transaction"
            case Answer.FORGOTTEN:
                return "its transaction ended longer ago than outcomes are remembered"
            case _:
                return f"its transaction has ended: {self.known.outcome.value}"


async def examine(name: str, address: str, log: Administration, *, finish: bool) -> list[Finding]:
    """`finish`: roll orphans back, or commit those whose transaction was committed."""
    try:
        database = SqlDatabase(name, address)
    except QuorateError as error:
        return [Finding(name, "settings", False, error.message)]
    try:
        return await _examine(database, log, finish=finish)
    finally:
        await database.close()


async def _examine(database: SqlDatabase, log: Administration, *, finish: bool) -> list[Finding]:
    name = database.name
    findings: list[Finding] = []
    try:
        async with database.connections.control() as connection:
            tables = await database.connections.tables(connection)
            await database.dialect.check_xa(connection)
            findings.append(Finding(name, "settings", True, f"{database.dialect.product(connection)} prepares transactions"))
            await tables.check_recovery(connection)
            await tables.rehearse(connection)
            if not await tables.coordinator_id(connection):
                findings.append(Finding(name, "tables", True, "not used yet; a program that declares this database makes them"))
                return findings
        await database.open(log.id)
    except QuorateError as error:
        return [*findings, Finding(name, "tables and rights" if findings else "settings", False, error.message)]
    findings.append(Finding(name, "tables and rights", True, f"used by this coordinator, {log.id}"))
    orphans = await _orphans(database, log)
    if not orphans:
        findings.append(Finding(name, "orphans", True, "none"))
    for orphan in orphans:
        findings.append(await _finished(database, orphan) if finish else Finding(name, "orphan", False, f"{orphan.branch}: {orphan.why}"))
    return findings


async def _orphans(database: SqlDatabase, log: Administration) -> list[Orphan]:
    first = {orphan.branch for orphan in await _ownerless(database, log)}
    if not first:
        return []
    await asyncio.sleep(PASSES_S)
    return [orphan for orphan in await _ownerless(database, log) if orphan.branch in first]


async def _ownerless(database: SqlDatabase, log: Administration) -> list[Orphan]:
    """One look. A branch is in the log before it is prepared, so a read that comes after has it."""
    found = []
    for branch in await database.prepared():
        if branch.coordinator == log.id:
            known = await log.known(branch.gid)
            if known.answer != Answer.OK:
                found.append(Orphan(branch, known))
    return found


async def _finished(database: SqlDatabase, orphan: Orphan) -> Finding:
    if orphan.known.answer == Answer.FORGOTTEN:
        return Finding(
            database.name, "orphan", False, f"{orphan.branch}: {orphan.why}; find out what the others did, and finish it by hand"
        )
    try:
        finished = await database.finish(orphan.branch, commit=orphan.known.outcome is Outcome.COMMITTED, details={})
    except QuorateError as error:
        return Finding(database.name, "orphan", False, f"{orphan.branch}: {error.message}")
    return Finding(database.name, "orphan", True, f"{orphan.branch}: {finished.value}, because {orphan.why}")
