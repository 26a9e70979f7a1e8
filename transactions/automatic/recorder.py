"""Runs the statements of an application in its local transaction, and keeps the images that undo them.

SQLAlchemy hands over each statement as the driver would get it. What changes rows is run so that the rows are known before and after:

    INSERT            with the keys, or all columns, in RETURNING
    UPDATE, DELETE    the rows are read and locked first, and the statement then changes just these; or, where the database returns both
                      images, one statement does all

The application's result is as if its own statement had run.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Protocol, cast

from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.ext.asyncio import AsyncEngine

from quorate.cluster.wire.errors import BadRequest
from quorate.transactions.automatic.catalogue import Column, Table
from quorate.transactions.automatic.dialects import Images
from quorate.transactions.automatic.images import Change, Changes, Row
from quorate.transactions.automatic.statement import Kind, Statement, analyse, check_key, refused
from quorate.transactions.databases.transaction import transaction_of

REWRITTEN_MAX = 2_000
"""Statements whose rewritten text is kept."""


class Cursor(Protocol):
    """What SQLAlchemy gives us: a driver's cursor with synchronous methods."""

    description: Sequence[Sequence[Any]] | None
    rowcount: int

    def execute(self, text: str, parameters: Any) -> object: ...

    def fetchall(self) -> Sequence[Sequence[Any]]: ...

    def close(self) -> None: ...


class Context(Protocol):
    """SQLAlchemy's execution context."""

    cursor: Any
    root_connection: Connection


class Answer:
    """A cursor whose statement has run: it gives the application its own result."""

    arraysize = 1
    server_side = False

    def __init__(self, rowcount: int, lastrowid: object, description: Sequence[Any] | None = None, rows: Sequence[Row] = ()) -> None:
        self.rowcount = rowcount
        self.lastrowid = lastrowid
        self.description = description
        self._rows = deque(rows)

    def fetchone(self) -> Row | None:
        return self._rows.popleft() if self._rows else None

    def fetchmany(self, size: int | None = None) -> list[Row]:
        return [self._rows.popleft() for _ in range(min(size or self.arraysize, len(self._rows)))]

    def fetchall(self) -> list[Row]:
        found = list(self._rows)
        self._rows.clear()
        return found

    def close(self) -> None:
        self._rows.clear()

    async def _async_soft_close(self) -> None:
        """SQLAlchemy calls it before it hands the result over."""


class Recorder:
    """Of one local transaction."""

    def __init__(
        self, images: Images, tables: "Callable[[Connection, Statement], Table]", check_free: Callable[[list[Row], Table], None]
    ) -> None:
        """`tables` knows them. `check_free` waits until no other transaction has these rows."""
        self.changes = Changes()
        self._images = images
        self._tables = tables
        self._check_free = check_free
        self._savepoints: dict[str, int] = {}
        """How many changes there were."""
        self._is_aside = False
        self._count: Counter[tuple[str, str]] = Counter()
        """Rows written by all statements, also those that a savepoint has taken back."""
        self._counted_from: Counter[tuple[str, str]] | None = None
        """What the database had counted before, once that matters."""
        self.refusal: BadRequest | None = None
        """Of a statement that had run already: the transaction must not commit, also if the application has caught this."""

    @contextmanager
    def aside(self) -> Iterator[None]:
        """For statements of our own."""
        before, self._is_aside = self._is_aside, True
        try:
            yield
        finally:
            self._is_aside = before

    def run(self, cursor: Cursor, text: str, parameters: Any, context: Context) -> bool:
        """False if the statement is to be run as it is."""
        if self._is_aside:
            return False
        with self.aside():
            statement = analyse(text, self._images.parser)
            connection = context.root_connection
            match statement.kind:
                case Kind.READ:
                    self._count_if(connection, is_needed=self._images.may_write(connection, statement.functions))
                case Kind.SAVEPOINT:
                    self._savepoints[statement.table] = len(self.changes.made)
                case Kind.ROLLBACK_TO:
                    del self.changes.made[self._savepoints[statement.table] :]
                case Kind.LOCKING_READ:
                    self._read_free_rows(connection, statement, parameters)
                case _:
                    table = self._tables(connection, statement)
                    check_key(table, statement)
                    self._count_if(connection, is_needed=table.writes_more or self._images.may_write(connection, statement.functions))
                    write = self._insert if statement.kind is Kind.INSERT else self._change
                    try:
                        write(cursor, statement, table, text, parameters, context)
                    except BadRequest as refusal:
                        self.refusal = refusal
                        raise
                    return True
        return False

    def run_many(self, cursor: Cursor, text: str, many: Sequence[Any], context: Context) -> bool:
        """One after the other: drivers return nothing of a batch."""
        if self._is_aside:
            return False
        count = 0
        for parameters in many:
            context.cursor = own = cast(Cursor, context.root_connection.connection.cursor())
            if not self.run(own, text, parameters, context):
                own.execute(text, parameters)
            count += max(0, context.cursor.rowcount)
            context.cursor.close()
        cursor.close()
        context.cursor = Answer(count, None)
        return True

    def _add(self, change: Change) -> None:
        self.changes.made.append(change)
        rows = change.before if change.after is None else change.after
        self._count[change.table.place] += len(rows or change.before)

    # Writes that no statement shows

    def _count_if(self, connection: Connection, *, is_needed: bool) -> None:
        """Triggers, cascades and functions may write more: what the database counts from here on must be what is recorded."""
        if is_needed and self._counted_from is None:
            self._counted_from = Counter(self._images.count(connection)) - self._count

    @property
    def needs_reading(self) -> bool:
        """Whether `finish` and the record have something to ask the database."""
        return self._counted_from is not None or any(each.after is None and each.kind is not Kind.DELETE for each in self.changes.made)

    def finish(self, connection: Connection) -> None:
        """No statement of the application comes any more. BadRequest if more was written than can be undone."""
        self._is_aside = True
        if self._counted_from is None:
            return
        self._images.run_deferred(connection)
        counted = Counter(self._images.count(connection))
        for place in counted | self._count:
            more = counted[place] - self._counted_from[place] - self._count[place]
            if more:
                raise refused(place[1], f"a trigger, a cascade or a function has written {more} of its rows, which no statement shows")

    # Rows that are added

    def _insert(self, cursor: Cursor, statement: Statement, table: Table, text: str, parameters: Any, context: Context) -> None:
        if _is_batch(context):
            cursor.execute(text, parameters)
            keys = self._returned_keys(cursor, table)
        else:
            columns = table.columns if self._images.returns_images else table.key
            rows = self._run_returning(cursor, statement, columns, "", parameters, context)
            if self._images.returns_images:
                keys = [row[: table.key_count] for row in rows]
                self._add(Change(Kind.INSERT, table, table.names, tuple(keys), tuple(rows)))
                return
            keys = rows
        if any(value is None for key in keys for value in key):
            raise refused(table.name, "a new row has no primary key, or one that is not understood")
        self._add(Change(Kind.INSERT, table, tuple(column.name for column in table.key), tuple(keys), None))

    def _run_returning(
        self, cursor: Cursor, statement: Statement, columns: Sequence[Column], of: str, parameters: Any, context: Context
    ) -> list[Row]:
        """Run the statement with these images behind what it returns."""
        wanted = ", ".join(self._images.read(column, of) for column in columns)
        returning = statement.part("RETURNING").text
        cursor.execute(f"{statement.text}{',' if returning else ' RETURNING'} {wanted}", parameters)
        return self._answer(cursor, context, len(columns), is_returning=bool(returning))

    def _answer(self, cursor: Cursor, context: Context, own_count: int, *, is_returning: bool) -> list[Row]:
        """Give the application its columns of what the statement has returned; the last ones are ours."""
        rows = [tuple(row) for row in cursor.fetchall()]
        description = list(cursor.description or ())[:-own_count]
        lastrowid = getattr(cursor, "lastrowid", None) or (rows[0][-own_count] if rows and own_count else None)
        cursor.close()
        context.cursor = Answer(
            len(rows), lastrowid, description if is_returning else None, [row[:-own_count] for row in rows] if is_returning else ()
        )
        return [row[-own_count:] for row in rows]

    def _returned_keys(self, cursor: Cursor, table: Table) -> list[Row]:
        """From a batch whose rows SQLAlchemy takes itself from this cursor, where they stay."""
        names = [str(each[0]).casefold() for each in cursor.description or ()]
        rows = getattr(cursor, "_rows", None)
        if rows is None or any(column.name.casefold() not in names for column in table.key):
            raise refused(table.name, "of several new rows the primary keys are not returned; add them one by one")
        places = [names.index(column.name.casefold()) for column in table.key]
        return [tuple(self._images.returned(column, row[place]) for column, place in zip(table.key, places)) for row in rows]

    # Rows that are changed

    def _change(self, cursor: Cursor, statement: Statement, table: Table, text: str, parameters: Any, context: Context) -> None:
        columns = table.columns if statement.kind is Kind.DELETE else table.changed_by(statement.written)
        names = tuple(column.name for column in columns)
        if self._images.returns_images:
            before, after = self._change_and_return(cursor, statement, table, columns, parameters, context)
            self._add(Change(statement.kind, table, names, before, after))
            return
        before = tuple(self._read_first(context.root_connection, statement, columns, parameters))
        if before:
            text, parameters = self._by_key(statement, table, before, parameters)
        cursor.execute(text, parameters)
        if cursor.rowcount not in (-1, len(before)):
            raise refused(table.name, f"{len(before)} rows were found, and {cursor.rowcount} changed")
        self._add(Change(statement.kind, table, names, before, None))

    def _by_key(self, statement: Statement, table: Table, rows: Sequence[Row], parameters: Any) -> tuple[str, Any]:
        """The same change, of just these rows, which are locked."""
        set_to = statement.part("SET")
        verb = f"UPDATE {statement.target} {set_to.text}" if statement.kind is Kind.UPDATE else f"DELETE FROM {statement.target}"
        names = ", ".join(f"{statement.alias}.{self._images.quoted(column.name)}" for column in table.key)
        values = ", ".join([f"({', '.join([self._images.placeholder] * table.key_count)})"] * len(rows))
        given = [*parameters[set_to.before : set_to.before + set_to.inside], *(value for row in rows for value in row[: table.key_count])]
        return f"{verb} WHERE ({names}) IN ({self._images.before_rows}{values}) {statement.part('RETURNING').text}", tuple(given)

    def _change_and_return(
        self, cursor: Cursor, statement: Statement, table: Table, columns: Sequence[Column], parameters: Any, context: Context
    ) -> tuple[tuple[Row, ...], tuple[Row, ...] | None]:
        """One statement: between two, other transactions could change what it finds."""
        if statement.kind is Kind.DELETE:
            return tuple(self._run_returning(cursor, statement, columns, f"{statement.alias}.", parameters, context)), None
        cursor.execute(_update_with_images(self._images, statement, table), parameters)
        rows = self._answer(cursor, context, 2 * len(columns), is_returning=bool(statement.part("RETURNING").text))
        return tuple(row[: len(columns)] for row in rows), tuple(row[len(columns) :] for row in rows)

    def _read_first(self, connection: Connection, statement: Statement, columns: Sequence[Column], parameters: Any) -> list[Row]:
        """The rows that the statement is about to change, locked."""
        clauses = [statement.part(name) for name in ("WHERE", "ORDER", "LIMIT")]
        used = parameters
        if not self._images.has_numbered_parameters:
            used = tuple(value for part in clauses for value in parameters[part.before : part.before + part.inside])
        expressions = ", ".join(self._images.read(column, f"{statement.alias}.") for column in columns)
        select = f"SELECT {expressions} FROM {statement.target} {' '.join(part.text for part in clauses)}{self._images.locks}"
        return [tuple(row) for row in connection.exec_driver_sql(select, used)]

    def _read_free_rows(self, connection: Connection, statement: Statement, parameters: Any) -> None:
        """Wait until nobody has uncommitted changes in the rows that are to be read."""
        if self._images.checks_reads:
            table = self._tables(connection, statement)
            self._check_free(self._read_first(connection, statement, table.key, parameters), table)


@lru_cache(REWRITTEN_MAX)
def _update_with_images(images: Images, statement: Statement, table: Table) -> str:
    """The UPDATE that returns, behind what the application has asked for, the changed columns before and after."""
    alias, columns = statement.alias, table.changed_by(statement.written)
    read = [f"{images.read(column, f'{alias}.')} AS quorate_{place}" for place, column in enumerate(columns)]
    keys = [f"{alias}.{images.quoted(column.name)} AS quorate_key_{place}" for place, column in enumerate(table.key)]
    same = [f"{alias}.{images.quoted(column.name)} = quorate_before.quorate_key_{place}" for place, column in enumerate(table.key)]
    returning = statement.part("RETURNING").text[len("RETURNING") :].strip()
    wanted = [f"{alias}.*" if returning == "*" else returning] if returning else []
    wanted += [f"quorate_before.quorate_{place}" for place in range(len(columns))]
    wanted += [images.read(column, f"{alias}.") for column in columns]
    return (
        f"WITH quorate_before AS MATERIALIZED (SELECT {', '.join(read + keys)} FROM {statement.target} {statement.part('WHERE').text} "
        f"FOR UPDATE) UPDATE {statement.target} {statement.part('SET').text} FROM quorate_before WHERE {' AND '.join(same)} "
        f"RETURNING {', '.join(wanted)}"
    )


def _is_batch(context: Context) -> bool:
    """SQLAlchemy's "insertmanyvalues"."""
    return getattr(getattr(context, "execute_style", None), "name", "") == "INSERTMANYVALUES"


def install(engine: AsyncEngine) -> None:
    """Pass the engine's statements to their recorder, if the connection has one. A second call for the same engine changes nothing."""
    # `listen` ignores a duplicate. `event.contains` must not guard it: that function goes by `id(engine)`, and still finds the listeners of
    # a collected engine with the same id while the ORM's statement cache keeps its dialect alive. Writes would then commit unrecorded.
    for name, listener in _LISTENERS.items():
        event.listen(engine.sync_engine, name, listener)


def _of(context: Context) -> Recorder | None:
    transaction = transaction_of(context.root_connection)
    found = transaction.recorder if transaction is not None else None
    return found if isinstance(found, Recorder) else None


def _on_execute(cursor: Cursor, text: str, parameters: Any, context: Context) -> bool:
    recorder = _of(context)
    return recorder is not None and recorder.run(cursor, text, parameters, context)


def _on_execute_many(cursor: Cursor, text: str, parameters: Sequence[Any], context: Context) -> bool:
    recorder = _of(context)
    return recorder is not None and recorder.run_many(cursor, text, parameters, context)


def _on_execute_without_parameters(cursor: Cursor, text: str, context: Context) -> bool:
    recorder = _of(context)
    return recorder is not None and recorder.run(cursor, text, (), context)


_LISTENERS: dict[str, Callable[..., bool]] = {
    "do_execute": _on_execute,
    "do_executemany": _on_execute_many,
    "do_execute_no_params": _on_execute_without_parameters,
}
