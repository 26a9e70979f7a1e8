"""Functions of an application that take effect once in its database, however often and in whatever order they are called.

Try reserves, Confirm uses what was reserved, Cancel releases it. Each runs in one local transaction with a row that says so. The rule:
insert, then read, never the other way round; so of two calls that meet, one waits for the other, and neither locks a gap that the other
needs.
"""

from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, Refused
from quorate.transactions.resources import BranchId, Operation
from quorate.transactions.sql.tables import Mark, Tables, row


async def admit(tables: Tables, connection: AsyncConnection, branch: BranchId, operation: Operation) -> bool:
    """The first thing in the transaction: whether the function is to run in it now, or has nothing to do. Refused for a Try after its
    Cancel, BadRequest for an order that no coordinator gives."""
    own, tried = row(branch, Mark(operation.value)), row(branch, Mark.TRY)
    if not await tables.insert(connection, own):
        before = await tables.written_by(connection, own)
        if before == own.operation:
            return False
        if operation is Operation.TRY:
            raise Refused(f"branch {branch} was cancelled before it was tried")
        raise BadRequest(f"branch {branch}: {operation.value} after {before}")
    if operation is Operation.CANCEL:
        return not await tables.insert(connection, own._replace(phase=tried.phase))  # nothing was tried, and now never will be
    if operation is Operation.CONFIRM and await tables.written_by(connection, tried) != Mark.TRY:
        raise BadRequest(f"branch {branch}: nothing was tried, so there is nothing to confirm")
    return True
