"""The outbox's database operations: claiming messages and recording the results.

A relay *claims* a message by taking a lease on its row, which reserves the message for that relay.

Invariants:

- A relay holds a lock on a singleton row while it claims messages, so it sees what other relays have claimed. Otherwise two relays could
  claim messages with the same key.
- Each lease has a token. A later update of a message has no effect if the message's row has a different token.
- A claim is an acknowledged write (sql/evidence.py), which also flushes and replicates the commits that wrote its messages. A crash of the
  database therefore cannot lose the transaction of a published message, even if the application commits asynchronously.
- The relay keeps no cursor, so a message whose transaction commits late is found like any other.
- The clock decides only when a message is tried. A message is deleted only after it has been published or copied to the dead letters.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from enum import Enum
from functools import cache, cached_property
from secrets import token_hex
from socket import gethostname
from typing import Any

from sqlalchemy import Boolean, ColumnElement, Row, Select, Update, and_, bindparam, case, func, insert, literal_column, or_, select, tuple_
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, QuorateError
from quorate.text import storable
from quorate.transactions.application.core.current import owning_transaction
from quorate.transactions.application.core.write_rights import WriteOutsideAction, current_rights
from quorate.transactions.application.outbox.message import (
    SAGA_TOPICS,
    SIGNAL_TOPIC,
    START_TOPIC,
    OutboxMessage,
    decode_headers,
    encode_headers,
)
from quorate.transactions.application.outbox.privileges import with_privilege_advice
from quorate.transactions.application.outbox.schemas import create_tables
from quorate.transactions.application.outbox.tables import (
    CLAIMS,
    DEAD_LETTERS,
    OUTBOX,
    OUTBOX_TABLES,
    delete_by_key,
    is_mysql,
    now_ms,
    update_by_key,
)
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.dialect import Dialect, ReadOnlyServer
from quorate.transactions.application.sql.open_transaction import SessionStage

TRANSACTION_TIMEOUT_S = 5.0
"""The timeout of a relay's transaction, which normally takes milliseconds. If a relay is paused for longer, the database ends its
transaction so that other relays can continue.
"""
EXAMINED_MAX = 20_000
"""The maximum number of due messages that the relay examines in one query when it looks for messages that it can claim.

At this limit, the query takes at most 0.1 s.
"""
DELAY_S_MAX = 30 * 24 * 3600.0
CORRECTED_MAX = 200
"""The maximum number of messages whose times are corrected in one transaction, which updates them one at a time."""
RETURNED_MAX = 64
"""The maximum number of messages that are returned to the table in one transaction.

MySQL's drivers need a round trip for each. A transaction that exceeds its timeout for that reason would do so in every retry.
"""
SIGNALS_MAX = 64
"""The maximum number of one run's signals that are read at once. They can take 4 MiB."""
ERROR_LENGTH_MAX = 500
HOST_LENGTH_MAX = 64
MYSQL_HEADERS_BYTES_MAX = 65_535
"""The capacity of a TEXT column in MariaDB and MySQL. Outside strict mode, these servers truncate a longer value without an error."""


class ClaimOrder(Enum):
    """The order in which the relay chooses among the messages that are due."""

    OLDEST = "the oldest"
    OLDEST_OF_EACH_TOPIC = "the oldest of as many topics as possible"
    LEAST_TRIED = "those with the fewest attempts, newest first, and only the first of each key"


@dataclass(frozen=True)
class ClaimedMessage:
    """A message that this relay may publish until its lease expires."""

    seq: int
    token: str
    message: OutboxMessage
    attempts: int
    """The number of attempts, including this one."""
    is_abandoned: bool = False
    """True if the relay that previously claimed the message never recorded a result."""
    has_valid_headers: bool = True
    written_at: float = 0.0
    """The time at which the message was written, on the event loop's clock."""


@dataclass(frozen=True)
class ReturnedMessage:
    """A claimed message that was not published and is returned to the table."""

    claimed: ClaimedMessage
    error: str | None = None
    backoff_s: float = 0.0
    """The delay before the message can be claimed again."""
    is_tried: bool = True
    is_dead: bool = False


class OutboxStore:
    """With `only_sagas`, the store leaves all messages alone except the starts and signals of durable sagas."""

    def __init__(self, connections: Connections, *, only_sagas: bool = False) -> None:
        self._is_own = [OUTBOX.c.topic.in_(SAGA_TOPICS)] if only_sagas else []
        self._connections = connections
        self._dialect = connections.dialect
        self._now = now_ms(connections.dialect)
        # The statements are built once, because building one takes as long as running it.
        self.insert = insert(OUTBOX).values(created_at=self._now, due_at=self._now + bindparam("delay_ms"))
        self._select_messages = select(OUTBOX, (self._now - OUTBOX.c.created_at).label("age_ms"))
        self._select_due = cache(self._due)
        self._select_any = select(
            select(OUTBOX.c.seq).where(*self._is_own).limit(1).scalar_subquery().label("seq"),
            literal_column(f"({self._dialect.read_only_condition})", Boolean).label("is_read_only"),
        )
        self._unacknowledged: list[ClaimedMessage] = []
        """The messages of a claim that failed but may have committed. Unless they are returned, an outage uses up their attempts."""

    async def create(self) -> None:
        async with self._connections.control() as connection, with_privilege_advice(self._connections, OUTBOX_TABLES, connection):
            await create_tables(self._connections, connection, OUTBOX_TABLES)
            await self._dialect.insert(connection, f"INSERT INTO {CLAIMS.name} (singleton) VALUES (:one)", {"one": 1})

    async def add(self, connection: AsyncConnection, message: OutboxMessage, delay_s: float) -> None:
        """Inserts a message in the caller's transaction."""
        async with with_privilege_advice(self._connections, OUTBOX_TABLES):
            await connection.execute(self.insert, self.row(message, delay_s))

    def row(self, message: OutboxMessage, delay_s: float) -> dict[str, object]:
        """Returns the parameters of the statement `insert`."""
        return outbox_row(self._connections.name, self._dialect, message, delay_s)

    async def claim(
        self,
        count: int,
        lease_s: float,
        *,
        choice: ClaimOrder = ClaimOrder.OLDEST,
        topic: str | None = None,
        excluded: Collection[str] = (),
        only_sagas: bool = False,
    ) -> list[ClaimedMessage]:
        """Leases up to `count` messages that are due, either of one `topic` or of all topics that are not `excluded`."""
        due, lease_ms = self._select_due(choice, topic is not None, bool(excluded), only_sagas), round(lease_s * 1000)
        await self.settle([], [ReturnedMessage(each, is_tried=False) for each in self._unacknowledged])
        self._unacknowledged = []
        claimed: list[ClaimedMessage] = []
        try:
            async with self.transaction() as connection:
                found = (await connection.execute(self._select_any)).one()
                if found.is_read_only:  # The outbox of a demoted primary can stay empty forever.
                    raise ReadOnlyServer
                if found.seq is None:
                    return []  # An idle relay does not write or lock anything.
                await self.lock_claims(connection)
                rows = (await connection.execute(due, {"count": count, "only": topic, "excluded": list(excluded)})).all()
                if not rows:
                    return []
                # The prefix identifies the relay to operators, and `correct_times` reads the suffix.
                token = f"{storable(gethostname(), HOST_LENGTH_MAX, encoding='ascii')}:{os.getpid()}:{token_hex(8)}+{lease_ms}"
                lease = {"lease_token": token, "due_at": self._now + lease_ms, "attempts": OUTBOX.c.attempts + 1}
                await connection.execute(update_by_key(OUTBOX).where(OUTBOX.c.seq.in_([row.seq for row in rows])).values(lease))
                claimed = [_claimed(row, token) for row in rows]
        except QuorateError:
            self._unacknowledged += claimed
            raise
        return claimed

    async def correct_times(self, lease_s: float, backoff_s_max: float) -> bool:
        """Restarts the delays, leases and backoffs that were set while the clock was ahead. Returns True if more of them may remain.

        Such a wait has more time left than it had in total.
        """
        columns, lease_ms, backoff_ms = OUTBOX.c, round(lease_s * 1000), round(min(backoff_s_max, DELAY_S_MAX) * 1000)
        left_ms, delay_ms = columns.due_at - self._now, columns.due_at - columns.created_at
        total_ms = case(
            (columns.lease_token.is_not(None), lease_ms),
            (columns.attempts > 0, backoff_ms),
            (delay_ms <= round(DELAY_S_MAX * 1000), delay_ms),
            else_=0,
        )
        wrong = select(columns.seq, columns.due_at, columns.attempts, columns.lease_token, left_ms.label("left_ms"), total_ms.label("ms"))
        wrong = wrong.where(columns.due_at > self._now, delay_ms != 0, left_ms > total_ms, *self._is_own).order_by(columns.due_at.desc())
        corrected_count = 0
        async with self.transaction() as connection:
            for row in (await connection.execute(wrong.limit(CORRECTED_MAX))).all():
                if row.lease_token is not None:  # The lease may belong to a relay with other settings.
                    stated = row.lease_token.rpartition("+")[2]
                    if row.left_ms <= (wait_ms := int(stated) if stated.isdecimal() else lease_ms):
                        continue
                    times = {"due_at": self._now + wait_ms}
                elif row.attempts:
                    times = {"due_at": self._now}
                else:
                    times = {"created_at": self._now, "due_at": self._now + int(row.ms)}
                await connection.execute(update_by_key(OUTBOX).where(columns.seq == row.seq, columns.due_at == row.due_at).values(times))
                corrected_count += 1
        return corrected_count == CORRECTED_MAX

    async def has_start(self, id_suffix: str) -> bool:
        """Returns True if the outbox holds the start of a durable saga whose message id has this suffix."""
        found = select(OUTBOX.c.seq).where(OUTBOX.c.topic == START_TOPIC, OUTBOX.c.id.like(f"%{id_suffix}")).limit(1)
        async with self._connections.control() as connection:
            return await connection.scalar(found) is not None

    async def signals(self, run: str, *, after_seq: int) -> list[ClaimedMessage]:
        """Returns the next signals for a run in order, without claiming them."""
        columns = OUTBOX.c
        found = self._select_messages.where(columns.topic == SIGNAL_TOPIC, columns.ordering_key == run, columns.seq > after_seq)
        async with self.transaction(is_read_only=True) as connection:
            return [_claimed(row, "") for row in await connection.execute(found.order_by(columns.seq).limit(SIGNALS_MAX))]

    async def saga_keys(self) -> list[str | None]:
        """Returns the runs for which signals are waiting in the outbox, and also None if a start is waiting."""
        async with self._connections.control() as connection:
            return list(await connection.scalars(select(OUTBOX.c.ordering_key).where(OUTBOX.c.topic.in_(SAGA_TOPICS)).distinct()))

    async def lock_claims(self, connection: AsyncConnection) -> None:
        """Prevents other relays from claiming messages until the end of the transaction."""
        await connection.execute(select(CLAIMS.c.singleton).with_for_update())

    def _due(self, choice: ClaimOrder, has_topic: bool, has_excluded: bool, only_sagas: bool = False) -> Select[tuple[object, ...]]:
        # `+ 0` disables the index on due_at. Most messages are due, but planners would use the index and then sort the whole backlog.
        # A new message without a delay is due whatever the clock said when it was written.
        is_due = or_(OUTBOX.c.due_at + 0 <= self._now, and_(OUTBOX.c.due_at == OUTBOX.c.created_at, OUTBOX.c.attempts == 0))
        if has_topic:
            is_due &= OUTBOX.c.topic == bindparam("only")
        if only_sagas or self._is_own:
            is_due &= OUTBOX.c.topic.in_(SAGA_TOPICS)
        if has_excluded:
            is_due &= OUTBOX.c.topic.not_in(bindparam("excluded", expanding=True))
        first = select(OUTBOX.c.seq, OUTBOX.c.topic, OUTBOX.c.ordering_key, OUTBOX.c.attempts).where(is_due).order_by(OUTBOX.c.seq)
        examined = first.limit(EXAMINED_MAX).subquery("examined").c
        if choice is ClaimOrder.LEAST_TRIED:
            place = func.row_number().over(partition_by=(examined.topic, examined.ordering_key), order_by=examined.seq)
            examined = select(*examined, place.label("place")).subquery("placed").c
        free = select(examined.seq).where(~self._is_held_back(examined.topic, examined.ordering_key))
        if choice is ClaimOrder.LEAST_TRIED:
            free = free.where(or_(examined.ordering_key.is_(None), examined.place == 1)).order_by(examined.attempts, examined.seq.desc())
        elif choice is ClaimOrder.OLDEST_OF_EACH_TOPIC:  # Each topic stays in order, because of ordering keys.
            place = func.row_number().over(partition_by=examined.topic, order_by=examined.seq)
            free = free.order_by(place, literal_column("rand()" if is_mysql(self._dialect) else "random()"))
        chosen = free.order_by(examined.seq).limit(bindparam("count")).subquery("chosen")
        return self._select_messages.join(chosen, chosen.c.seq == OUTBOX.c.seq).order_by(OUTBOX.c.seq)

    def _is_held_back(self, topic: ColumnElement[str], key: ColumnElement[str]) -> ColumnElement[bool]:
        """Returns the SQL condition that is true for a blocked message.

        A message is blocked while another message with the same topic and key is being published or is waiting for a retry.
        """
        # Comparing each message with earlier ones would take seconds when 100,000 messages are queued behind a failed one. MySQL also runs
        # the subquery once per message, unless a hint makes it materialize the subquery and no compared value can be NULL.
        held = select(OUTBOX.c.topic, func.coalesce(OUTBOX.c.ordering_key, "")).where(
            OUTBOX.c.due_at > self._now, OUTBOX.c.attempts > 0, OUTBOX.c.ordering_key.is_not(None)
        )
        held = held.prefix_with("/*+ SUBQUERY(MATERIALIZATION) */", dialect="mysql")
        return and_(key.is_not(None), tuple_(topic, func.coalesce(key, "")).in_(held))

    def _has_lease(self, token: str | ColumnElement[str]) -> ColumnElement[bool]:
        return OUTBOX.c.lease_token == token

    def _is_still_claimed(self, messages: Iterable[ClaimedMessage]) -> ColumnElement[bool]:
        by_token: dict[str, list[int]] = {}
        for claimed in messages:
            by_token.setdefault(claimed.token, []).append(claimed.seq)
        return or_(*(and_(self._has_lease(token), OUTBOX.c.seq.in_(seqs)) for token, seqs in by_token.items()))

    async def settle(self, published: Sequence[ClaimedMessage], returned: Sequence[ReturnedMessage]) -> None:
        """Deletes the published messages and reschedules the returned messages. After an error, the whole call can be repeated.

        Messages that another relay has claimed in the meantime are left unchanged.
        """
        try:
            await self._settle(published, returned, "utf-8")
        except QuorateError:
            if all((each.error or "").isascii() for each in returned):
                raise
            # The database or the connection may have a narrower encoding, which each server and driver reports differently.
            await self._settle(published, returned, "ascii")

    async def _settle(self, published: Sequence[ClaimedMessage], returned: Sequence[ReturnedMessage], encoding: str) -> None:
        while published or returned:
            async with self.transaction() as connection:
                if part := returned[:RETURNED_MAX]:
                    await connection.execute(self._update_returned, [_returned_row(each, encoding) for each in part])
                if dead := [each.claimed for each in part if each.is_dead]:
                    kept = [column.name for column in DEAD_LETTERS.c if column.name != "died_at"]
                    letters = select(*(OUTBOX.c[name] for name in kept), self._now).where(self._is_still_claimed(dead))
                    await connection.execute(insert(DEAD_LETTERS).from_select([*kept, "died_at"], letters))
                if ended := [*published, *dead]:
                    await connection.execute(delete_by_key(OUTBOX, self._dialect).where(self._is_still_claimed(ended)))
            published, returned = (), returned[RETURNED_MAX:]

    @cached_property
    def _update_returned(self) -> Update:
        backoff_ms = bindparam("backoff_ms", type_=OUTBOX.c.due_at.type)
        update = update_by_key(OUTBOX).where(OUTBOX.c.seq == bindparam("claimed_seq"), self._has_lease(bindparam("token")))
        return update.values(
            lease_token=bindparam("kept_token"),
            # A negative time is due whatever the clock says. A constant would repeat an entry of the unique index, and InnoDB's check for
            # duplicates would then wait for a neighbouring row of an open transaction.
            due_at=case((backoff_ms > 0, self._now + backoff_ms), else_=-self._now),
            attempts=OUTBOX.c.attempts - bindparam("untried_count"),
            last_error=func.coalesce(bindparam("error", type_=OUTBOX.c.last_error.type), OUTBOX.c.last_error),
        )

    @asynccontextmanager
    async def transaction(self, *, is_read_only: bool = False) -> AsyncIterator[AsyncConnection]:
        """Opens a transaction for the relay's own statements, and translates database errors into QuorateErrors."""
        # Each statement must see everything that was committed before the statement, not just before the transaction.
        transaction = await self._connections.begin(None, isolation="READ COMMITTED", timeout=TRANSACTION_TIMEOUT_S)
        try:
            async with with_privilege_advice(self._connections, OUTBOX_TABLES), asyncio.timeout(TRANSACTION_TIMEOUT_S):
                yield await transaction.session.connection()
                await (self._dialect.rollback(transaction.send, None) if is_read_only else self._dialect.commit(transaction.send))
        except BaseException as error:
            await transaction.rollback()
            if isinstance(error, Exception):
                raise self._connections.explained(error) from None
            raise
        transaction.stage = SessionStage.ENDED
        await transaction.release()


def outbox_row(database: str, dialect: Dialect, message: OutboxMessage, delay_s: float) -> dict[str, Any]:
    """Returns the columns of a new message. `delay_ms` stands in for the two times, which the database's clock determines."""
    _check_not_in_try_phase(database)
    headers = "null" if message.topic in SAGA_TOPICS else encode_headers(message.headers)  # See the invariants of sagas.py.
    if len(headers) > MYSQL_HEADERS_BYTES_MAX and is_mysql(dialect):
        raise BadRequest(f"database {database}: headers must be at most {MYSQL_HEADERS_BYTES_MAX:,} bytes as JSON, got {len(headers):,}")
    return {
        "id": message.id,
        "topic": message.topic,
        "ordering_key": message.key,
        "headers": headers,
        "content_type": message.content_type,
        "body": message.data,
        "attempts": 0,
        "delay_ms": round(delay_s * 1000),
    }


def _claimed(row: Row[Any], token: str) -> ClaimedMessage:
    headers = decode_headers(row.headers)
    message = OutboxMessage(row.id, row.topic, bytes(row.body), row.content_type, row.ordering_key, headers or {})
    written_at = asyncio.get_running_loop().time() - float(row.age_ms) / 1000
    return ClaimedMessage(row.seq, token, message, row.attempts + 1, row.lease_token is not None, headers is not None, written_at)


def _returned_row(returned: ReturnedMessage, encoding: str) -> dict[str, object]:
    return {
        "claimed_seq": returned.claimed.seq,
        "token": returned.claimed.token,
        "kept_token": returned.claimed.token if returned.is_dead else None,  # The statements that move a dead letter check its lease too.
        "backoff_ms": round(returned.backoff_s * 1000),
        "untried_count": 0 if returned.is_tried else 1,
        "error": returned.error and storable(returned.error.replace("\0", ""), ERROR_LENGTH_MAX, encoding=encoding),
    }


def _check_not_in_try_phase(database: str) -> None:
    """Refuses a message that would commit before its transaction does. A durable saga may need to send one in order to continue."""
    transaction = owning_transaction()
    if transaction is None or not transaction.defers_effects or any(each in current_rights().allowed for each in (None, database)):
        return
    participants = transaction.participants
    for action in filter(None, (scope.compensated_action for scope in transaction.life.scopes.enclosing())):
        own = participants.actions[action].database
        if not own or (database != own and database in participants.resources):  # Django passes an alias instead of a name.
            continue
        refusal = WriteOutsideAction(
            f"the outbox cannot be used in the try phase of {action}, because the message would be published despite a rollback; send it "
            "in the action's confirm handler or with `coordinator.send`, or wrap the call in `with allow_writes():` if that is intended"
        )
        transaction.life.fail(refusal)
        raise refusal
