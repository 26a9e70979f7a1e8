"""Turns what a database shows into evidence of an outcome.

A query alone proves nothing. A replica or a demoted primary lacks recent commits, and a primary shows a commit whose wait for a synchronous
replica was cancelled, although a failover would lose it.

Invariant: an outcome is concluded from the presence or absence of a row or a prepared branch only after the transaction that looked has
written something, and the server has acknowledged its commit. Replicas receive the log in order, so they then have all that it saw. Sharing
one transaction keeps a pooler from sending the query and the write to different servers.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from secrets import token_hex

from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.transactions.application.sql.dialect import Dialect, Failure, verbatim


def proof(dialect: Dialect, branches: str) -> list[str]:
    """Returns statements that insert a row into `quorate_branches` and delete it again. Without a write, a commit waits for no replica."""
    key = token_hex(16)  # Proofs must not wait for each other.
    insert = f"INSERT INTO {branches} (gid, branch, phase, operation) VALUES ('proof', '{key}', 0, '')"
    return [insert, _delete(branches, key)] if dialect.has_replicas else []


def _delete(branches: str, key: str) -> str:
    return f"DELETE FROM {branches} WHERE gid = 'proof' AND branch = '{key}' AND phase = 0"


def inbox_proof(dialect: Dialect) -> list[str]:
    """Works like `proof` in a consumer's own transaction, whose user may have access only to the inbox.

    The row has already expired, so the next cleanup deletes it. A DELETE here could fail the consumer's transaction, because it reads.
    """
    insert = f"INSERT INTO quorate_inbox (consumer, message_id, seen_at) VALUES ('', '{token_hex(16)}', 0)"
    return [insert] if dialect.has_replicas else []


class Evidence:
    """Writes proofs to `quorate_branches`, whose qualified name is `table`."""

    def __init__(self, dialect: Dialect, table: str, *, may_delete: bool) -> None:
        self._dialect = dialect
        self._table = table
        self._may_delete = may_delete

    @classmethod
    async def open(cls, dialect: Dialect, table: str, control: AsyncConnection) -> Evidence:
        """Checks the DELETE privilege. A user without it can still recover transactions, and keeps the proofs like all other old rows."""
        try:
            await verbatim(control, _delete(table, ""))
        except DBAPIError as error:
            if dialect.failure(error) is not Failure.FORBIDDEN:
                raise
            return cls(dialect, table, may_delete=False)
        return cls(dialect, table, may_delete=True)

    def proof(self) -> str:
        """Returns the SQL that makes a transaction's reads evidence when it is passed to `Dialect.commit` as `last`."""
        statements = proof(self._dialect, self._table)
        return "; ".join(statements if self._may_delete else statements[:1])

    @asynccontextmanager
    async def transaction(self, control: AsyncConnection, *, timeout: float) -> AsyncIterator[None]:
        """Runs the block in a transaction on a control connection. What the block has read is evidence unless an error is raised.

        Lock waits time out after `timeout` seconds. After an error, the caller must roll back or discard the connection.
        """
        send = await self._dialect.sender_of(control)
        await self._dialect.begin(send, None, isolation=self._dialect.evidence_isolation, timeout=timeout)
        await self._dialect.require_writable(control)  # A replica could catch up and be promoted between the query and the proof.
        yield
        await self._dialect.commit(send, self.proof())
