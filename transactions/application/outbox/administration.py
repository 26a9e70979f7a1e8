"""Reports the status of an outbox, and retries or drops its dead letters."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from sqlalchemy import ColumnElement, delete, func, insert, literal, select, true

from quorate.errors import Refused, own_refusal
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.outbox.tables import DEAD_LETTERS, OUTBOX, now_ms
from quorate.transactions.application.sql.connections import Connections

SHOWN_MAX = 100
"""The maximum number of dead letters in a status report, newest first."""
MOVED_MAX = 500
"""The maximum number of dead letters that one transaction moves or deletes."""


@dataclass(frozen=True)
class DeadLetter:
    id: str
    topic: str
    key: str | None
    attempts: int
    died_before_ms: int
    error: str | None


@dataclass(frozen=True)
class OutboxStatus:
    """The backlog and the dead letters of an outbox."""

    database: str
    """The name of the database."""
    waiting: int
    """The number of unpublished messages, including those that a relay has claimed for publishing."""
    oldest_ms: int
    """The age of the oldest unpublished message, in milliseconds."""
    claimed: Mapping[str, int]
    """The number of messages that each relay has claimed for publishing, keyed by the relay's host and process id."""
    error: str | None
    """The last error of the oldest message that has failed, or None."""
    dead: int
    """The total number of dead letters."""
    dead_letters: Collection[DeadLetter]
    """Up to 100 dead letters, newest first."""

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


class OutboxAdministration:
    def __init__(self, connections: Connections) -> None:
        self._name = connections.name
        self._connections = connections
        self._store = OutboxStore(connections)
        self._now = now_ms(connections.dialect)

    async def status(self) -> OutboxStatus:
        try:
            return await self._status()
        except Refused as error:
            if "quorate_outbox" not in str(error):
                raise
            raise own_refusal(f"database {self._name} has no outbox table; no application has declared an outbox in it") from None

    async def _status(self) -> OutboxStatus:
        age = self._now - func.min(OUTBOX.c.created_at)
        leases = select(OUTBOX.c.lease_token, func.count()).where(OUTBOX.c.lease_token.is_not(None), OUTBOX.c.due_at > self._now)
        letters = DEAD_LETTERS.c
        shown = select(letters.id, letters.topic, letters.ordering_key, letters.attempts, self._now - letters.died_at, letters.last_error)
        async with self._store.transaction(is_read_only=True) as connection:
            waiting, oldest_ms = (await connection.execute(select(func.count(), age).select_from(OUTBOX))).one()
            claimed: Counter[str] = Counter()
            for token, count in await connection.execute(leases.group_by(OUTBOX.c.lease_token)):
                claimed[str(token).rpartition(":")[0]] += count
            failed = select(OUTBOX.c.last_error).where(OUTBOX.c.last_error.is_not(None)).order_by(OUTBOX.c.seq).limit(1)
            error = await connection.scalar(failed)
            dead = await connection.scalar(select(func.count()).select_from(DEAD_LETTERS))
            rows = await connection.execute(shown.order_by(letters.died_at.desc(), letters.seq.desc()).limit(SHOWN_MAX))
            return OutboxStatus(
                self._name, waiting, max(0, int(oldest_ms or 0)), dict(claimed), error, dead or 0, [DeadLetter(*row) for row in rows]
            )

    async def existing(self, ids: Collection[str]) -> list[str]:
        """Returns those of the ids that belong to dead letters."""
        async with self._store.transaction(is_read_only=True) as connection:
            return list(await connection.scalars(select(DEAD_LETTERS.c.id).where(DEAD_LETTERS.c.id.in_(ids))))

    async def retry(self, ids: Collection[str]) -> int:
        """Moves dead letters back to the end of the outbox, and returns how many were moved. If `ids` is empty, all dead
        letters are moved.
        """
        copied = [name for name in (column.name for column in DEAD_LETTERS.c) if name not in ("seq", "attempts", "died_at")]
        return await self._remove(
            ids, [*copied, "attempts", "due_at"], [*(DEAD_LETTERS.c[name] for name in copied), literal(0), literal(0)]
        )

    async def drop(self, ids: Collection[str]) -> int:
        return await self._remove(ids)

    async def _remove(self, ids: Collection[str], names: Collection[str] = (), values: Collection[ColumnElement[object]] = ()) -> int:
        """Deletes dead letters and returns the number deleted.

        If `names` and `values` are given, each dead letter is first copied back to the outbox with those columns and values.
        """
        count = 0
        wanted = select(DEAD_LETTERS.c.seq).where(DEAD_LETTERS.c.id.in_(ids) if ids else true()).limit(MOVED_MAX)
        while True:
            async with self._store.transaction() as connection:
                await self._store.lock_claims(connection)  # Another operator may be moving the same dead letters.
                found = (await connection.scalars(wanted.order_by(DEAD_LETTERS.c.seq))).all()
                chosen = DEAD_LETTERS.c.seq.in_(found)
                if found and names:
                    await connection.execute(insert(OUTBOX).from_select(list(names), select(*values).where(chosen)))
                if found:
                    await connection.execute(delete(DEAD_LETTERS).where(chosen))
            count += len(found)
            if len(found) < MOVED_MAX:
                return count
