"""The inbox, which deduplicates messages. A consumer records each message id in the transaction that handles the message.

The inbox always inserts the row and lets the database report a duplicate. A second consumer of the same message therefore waits for the
first consumer's transaction, and then learns whether it committed. A duplicate adds a proof (sql/evidence.py) to the consumer's
transaction, so that its commit waits until the first delivery has been replicated.
"""

import asyncio
from collections.abc import Mapping

from sqlalchemy import Connection, select, tuple_
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.inputs.arguments import check_text
from quorate.sql_engines import root
from quorate.transactions.application.actions.writes import admit_inbox_record
from quorate.transactions.application.outbox.message import NAME_LENGTH_MAX
from quorate.transactions.application.outbox.outbox import own_connection
from quorate.transactions.application.outbox.privileges import with_privilege_advice
from quorate.transactions.application.outbox.schemas import create_tables
from quorate.transactions.application.outbox.tables import CONSUMER_LENGTH_MAX, INBOX, create_now, delete_by_key, is_mysql, now_ms
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.dialect import Dialect
from quorate.transactions.application.sql.evidence import inbox_proof
from quorate.transactions.application.sql.open_transaction import is_autocommit, is_quorate_connection, transaction_of

RETENTION_MS = 7 * 24 * 3_600_000
"""How long a message id is retained. A message that is redelivered after more than a week is treated as new."""
REMOVED_MAX = 500
"""The maximum number of rows that one statement deletes, so that it holds locks for only a few milliseconds."""
TABLE_IS_NEWER = 1412
"""InnoDB's error for reading a table that was created after the transaction's snapshot. Only the statement fails."""
PADDED_TWIN = f"SELECT CONCAT(message_id, 0) <> CONCAT(%s, 0) FROM {INBOX.name} WHERE consumer = %s AND message_id = %s LOCK IN SHARE MODE"
"""The query for whether MariaDB or MySQL has mistaken another id for this one. The lock makes it see rows newer than the snapshot."""
PADDED_TWIN_ERROR = "differs from a recorded id only by trailing spaces, which this database ignores; end each id with another character"


def inbox_row(consumer: str, message_id: str) -> dict[str, str]:
    """Validates the arguments of `is_first_delivery`, and returns the parameters of `inbox_insert`."""
    check_text(consumer, "consumer", CONSUMER_LENGTH_MAX)
    check_text(message_id, "message_id", NAME_LENGTH_MAX)
    return {"consumer": consumer, "id": message_id}


def inbox_insert(dialect: Dialect) -> str:
    return f"INSERT INTO {INBOX.name} (consumer, message_id, seen_at) VALUES (:consumer, :id, {now_ms(dialect)})"


def _has_padded_twin(connection: Connection, row: Mapping[str, str]) -> bool:
    try:
        return bool(connection.exec_driver_sql(PADDED_TWIN, (row["id"], row["consumer"], row["id"])).scalar())
    except DBAPIError as error:
        if root(error).args[:1] != (TABLE_IS_NEWER,):
            raise
        return False


class Inbox:
    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._is_created = False
        self._creating = asyncio.Lock()

    async def is_first_delivery(self, session: AsyncSession | AsyncConnection, consumer: str, message_id: str) -> bool:
        row = inbox_row(consumer, message_id)
        await self.prepare()
        connection = await own_connection(self._connections, session)
        async with with_privilege_advice(self._connections, [INBOX]):
            return await connection.run_sync(self.record, row)

    @property
    def is_prepared(self) -> bool:
        return self._is_created or self._connections.dialect.has_one_writer

    def record(self, connection: Connection, row: Mapping[str, str]) -> bool:
        """Inserts the row in the caller's transaction, and returns False for a duplicate. `prepare` must have been called."""
        dialect = self._connections.dialect
        if dialect.has_one_writer:
            # Another connection would block on the caller's transaction. A table that is created here disappears if that transaction rolls
            # back.
            create_now(connection, dialect, INBOX)
            if not self._is_created:
                dialect.ensure_witness(connection, INBOX.name)
            self._is_created = True
        # By default, sqlite3 begins its transaction only at the first write.
        will_begin = dialect.has_one_writer and getattr(connection.connection.driver_connection, "isolation_level", None) is not None
        if not is_quorate_connection(connection) and is_autocommit(connection.dialect.driver, connection.connection) and not will_begin:
            raise self._connections.bad(
                "is_first_delivery needs a transaction, but the connection is in autocommit mode, so a failure after this call would "
                "lose the message; give the connection another isolation_level"
            )
        if (transaction := transaction_of(connection)) is None or not transaction.writes.is_branch:
            admit_inbox_record(row["id"], self._connections.name)
        is_first = dialect.insert_now(connection, inbox_insert(dialect), row)
        if not is_first and is_mysql(dialect) and _has_padded_twin(connection, row):
            raise self._connections.bad(f"message_id {row['id']!r} {PADDED_TWIN_ERROR}")
        if not is_first:
            for statement in inbox_proof(dialect):
                connection.exec_driver_sql(statement)
        return is_first

    async def prepare(self) -> None:
        """Creates the table if it is missing, outside the caller's transaction."""
        async with self._creating:
            if not self.is_prepared:
                async with self._connections.control() as connection, with_privilege_advice(self._connections, [INBOX], connection):
                    await create_tables(self._connections, connection, [INBOX])
                self._is_created = True

    async def remove_old(self, connection: AsyncConnection, horizon_ms: int) -> int:
        """Deletes expired rows and returns the number deleted. A result of `REMOVED_MAX` means that more expired rows might remain."""
        return await remove_old_deliveries(connection, self._connections.dialect, horizon_ms) if self._is_created else 0


async def remove_old_deliveries(connection: AsyncConnection, dialect: Dialect, horizon_ms: int) -> int:
    """Does the work of `Inbox.remove_old` in a database that has the table.

    A row must have expired both by the database's clock and at the Unix time `horizon_ms`, so that no single clock can delete it.
    """
    is_old = (INBOX.c.seen_at < now_ms(dialect) - RETENTION_MS) & (INBOX.c.seen_at < horizon_ms - RETENTION_MS)
    oldest = select(*INBOX.primary_key).where(is_old).order_by(INBOX.c.seen_at).limit(REMOVED_MAX)
    key, delete = tuple_(*INBOX.primary_key), delete_by_key(INBOX, dialect).where(is_old)
    if not is_mysql(dialect):
        return (await connection.execute(delete.where(key.in_(oldest)))).rowcount
    # InnoDB also locks the rows that a subquery reads, and would wait for the row of a consumer's open transaction.
    if keys := (await connection.execute(oldest)).all():
        await connection.execute(delete.where(key.in_(keys)))
    return len(keys)
