"""Fencing for the rows of a SQL database, through SQLAlchemy or Django.

Invariant: after a claim, the rows carry the caller's token and stay locked until its transaction ends. An earlier holder has either
committed before the claim or fails its own claim. A token that is stored only with the final write would let a paused holder write between
the next holder's read and write.

The claim must also not fix the transaction's snapshot before it has the rows. In InnoDB, FOR UPDATE does not extend to subqueries, views
and some joins, which read from the snapshot. Inside a SET statement, every read locks instead, so the query runs there first.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

lazy from django.db import connections, models
lazy from sqlalchemy import Connection, Select, Table, and_, event, false, inspect, or_, select
lazy from sqlalchemy.exc import DBAPIError
lazy from sqlalchemy.orm import Session, scoped_session

from quorate.enclosing import must_be_awaited
from quorate.errors import BadRequest
from quorate.inputs.arguments import check_instance
from quorate.primitives.errors import LockLost

BATCH_ROWS_MAX = 250
"""The number of rows per statement. SQLite limits the depth of an expression to 1,000."""
NO_TRANSACTION = "claim_token needs an open transaction, because the rows must stay locked until your writes commit"
_CLAIM = "quorate_claim"
"""The execution option that marks the query of a claim."""
_ROUTINES = (
    "SELECT routine_schema, routine_schema = DATABASE(), routine_name, routine_definition FROM information_schema.routines "
    "WHERE routine_name IN ({}) AND routine_schema <> 'sys'"
)


@must_be_awaited
async def claim_token(rows: Any, *, token: int, on: Any = None, column: str = "fence") -> None:
    """Stores a fencing token in database rows, and locks them until the transaction ends. Call it before the transaction reads anything.

    Load the data that the lock protects after the claim. An object that was loaded earlier may be out of date.

    Args:
        rows: The rows that the lock protects: a SQLAlchemy `select` of one model or table or, in `quorate.sync`, a Django `QuerySet`.
        token: The `token` of a grant, a term or a job.
        on: The SQLAlchemy session or connection. A `QuerySet` needs none.
        column: The name of the 64-bit integer column that stores the token.

    Raises:
        LockLost: A later holder has claimed one of the rows. Let the exception roll the transaction back.
        BadRequest: No row matches, the column is not a BIGINT, or the connection is in autocommit mode. On MariaDB and MySQL, also if
            `rows` calls a stored function that reads tables.
    """
    on = on() if hasattr(on, "session_factory") else on  # A scoped session returns the current one.
    if not hasattr(on, "run_sync"):
        raise BadRequest(f"`on` must be an AsyncSession or an AsyncConnection, got {on!r:.80}; otherwise, use `quorate.sync.claim_token`")
    await on.run_sync(lambda plain: claim(rows, token, plain, column))


def claim(rows: Any, token: int, on: Any, column: str) -> None:
    if type(token) is not int:
        raise BadRequest(f"token must be an integer, such as grant.token, got {token!r:.80}")
    fenced = _DjangoRows(rows, column) if hasattr(rows, "select_for_update") else _SqlAlchemyRows(rows, column, on)
    if not fenced.column_type.upper().startswith(("BIGINT", "INTEGER") if fenced.is_sqlite else "BIGINT"):
        raise BadRequest(f"tokens need 64 bits, so the column {column} must be a BIGINT, got {fenced.column_type}")
    fenced.prepare()
    # The tokens are compared under the row locks. A condition in an UPDATE may end up in a subquery, which is evaluated before the wait.
    tokens = fenced.lock()
    # A query in PostgreSQL misses the rows that the awaited holder has inserted, so it is repeated until it finds a row that we hold.
    locked: set[Any] = set()
    while fenced.is_postgresql and locked.isdisjoint(tokens):
        locked.update(tokens)
        if not (tokens := fenced.lock()):
            break
    if not tokens:
        raise BadRequest("claim_token found no row, so nothing is protected; insert the row first")
    if (newest := max(each or 0 for each in tokens.values())) > token:
        raise LockLost(
            f"token {token} is stale, because a later holder has claimed the rows with token {newest}; if the lock has moved from another "
            f"backend or cluster, stop the processes that use the old one, and then set {column} to 0 in all rows"
        )
    keys = list(tokens)
    for start in range(0, len(keys), BATCH_ROWS_MAX):
        if fenced.store(keys[start : start + BATCH_ROWS_MAX], token) != {token}:  # Without strict mode, MariaDB truncates numbers.
            raise BadRequest(f"the database has not stored token {token}; migrate the column {column} to BIGINT")


def _wait_in_innodb(sql: str, parameters: object, run: Callable[[str, Any], Sequence[Any]]) -> None:
    """Acquires the locks of a SELECT ... FOR UPDATE without a snapshot. `run` runs a statement with parameters and returns its rows."""
    run(f"SET @quorate_claimed = (SELECT COUNT(*) FROM ({sql}\n) AS claimed)", parameters)
    code, known = sql, set[tuple[str, str]]()  # In MySQL, the query for routines fixes the snapshot too, so it comes second.
    while names := tuple(set(re.findall(r"([\w$]+)`?\s*\(", code))):
        found = run(_ROUTINES.format(", ".join(["%s"] * len(names))), names)
        # A routine of another database can be called only if the query, or a routine that it calls, names that database.
        routines = {(name, definition) for schema, is_own, name, definition in found if is_own or schema.lower() in code.lower()} - known
        if not routines:
            return
        known |= routines
        for name, definition in routines:
            if not definition or re.search(r"(?i)\bSELECT\b", definition):
                raise BadRequest(
                    f"rows calls the stored routine {name}, which may read tables and would hide the commits that the claim waits for; "
                    "select the rows by their keys or with a subquery"
                )
        code = " ".join([code, *(definition for _, definition in routines)])


class _DjangoRows:
    def __init__(self, rows: Any, column: str) -> None:
        self._rows = rows.select_for_update()  # This also routes the query to the database for writes.
        self._field = rows.model._meta.get_field(column)
        self._table: Any = models.QuerySet(self._field.model, using=self._rows.db)  # The column may be in the table of a parent model.
        self._connection = connections[self._rows.db]
        self.column_type: str = self._field.db_type(self._connection)
        self.is_sqlite: bool = self._connection.vendor == "sqlite"
        self.is_postgresql: bool = self._connection.vendor == "postgresql"

    def prepare(self) -> None:
        if self._connection.get_autocommit():
            raise BadRequest(f"{NO_TRANSACTION}; call it inside `transaction.atomic(using={self._rows.db!r})`")
        if self.is_sqlite:  # It ignores FOR UPDATE, but any UPDATE locks the database.
            self._table.filter(pk__isnull=True).update(**{self._field.name: 0})

    def lock(self) -> dict[Any, int | None]:
        """Locks the rows, and returns their tokens by primary key."""
        key = self._field.model._meta.pk.attname
        rows = self._rows if self._rows.query.is_sliced else self._rows.order_by(key)
        with self._connection.execute_wrapper(self._wait_first) if self._connection.vendor == "mysql" else nullcontext():
            return dict(rows.values_list(key, self._field.name))

    def _wait_first(self, execute: Callable[..., object], sql: str, parameters: object, many: bool, context: Any) -> object:
        def run(statement: str, values: object) -> Sequence[Any]:
            execute(statement, values, False, context)
            return list(context["cursor"].fetchall())

        _wait_in_innodb(sql, parameters, run)
        return execute(sql, parameters, many, context)

    def store(self, keys: Sequence[Any], token: int) -> set[int]:
        """Writes the token, and returns the tokens that the rows have afterwards."""
        rows = self._table.filter(pk__in=keys).order_by()
        rows.update(**{self._field.name: token})
        return set(rows.select_for_update().values_list(self._field.name, flat=True))


class _SqlAlchemyRows:
    def __init__(self, rows: Any, column: str, on: Any) -> None:
        check_instance("rows", rows, Select, "a SQLAlchemy select or a Django QuerySet")
        check_instance("on", on, Connection | Session | scoped_session, "a synchronous SQLAlchemy session or connection")
        models = {each.get("entity") for each in rows.column_descriptions}
        model = models.pop() if len(models) == 1 else None
        mapper = None if model is None else inspect(model).mapper
        candidates = mapper.tables if mapper else rows.columns_clause_froms
        tables = [each for each in candidates if isinstance(each, Table) and column in each.c and len(each.primary_key)]
        if len(tables) != 1:
            raise BadRequest(
                f"rows must select from one table with a primary key and the column {column}, as in select(Account).where(Account.id == 1)"
            )
        self._table: Table = tables[0]
        self._fence = self._table.c[column]
        selected: list[Any] = [self._fence, *self._table.primary_key]
        if mapper:  # The criteria of subclasses and loader options apply only to the attributes of the model.
            selected = [getattr(model, mapper.get_property_by_column(each).key) for each in selected]
        self._rows = rows.with_only_columns(*selected).with_for_update(of=selected[0])
        self._on = on
        self._connection = on if isinstance(on, Connection) else on.connection(bind_arguments={"mapper": mapper, "clause": rows})
        self.column_type = self._fence.type.compile(self._connection.dialect)
        self.is_sqlite = self._connection.dialect.name == "sqlite"
        self.is_postgresql = self._connection.dialect.name == "postgresql"

    def prepare(self) -> None:
        if self.is_sqlite:  # It ignores FOR UPDATE, but any UPDATE locks the database.
            self._connection.execute(self._table.update().where(false()).values({self._fence: 0}))
        if not _is_in_transaction(self._connection):
            raise BadRequest(f"{NO_TRANSACTION}; do not use the isolation level AUTOCOMMIT")
        if self._on is not self._connection:
            self._on.flush()
        if self._connection.dialect.name in ("mariadb", "mysql"):
            event.listen(self._connection, "before_cursor_execute", _wait_first)  # Only there does the SQL include the ORM's criteria.

    def lock(self) -> dict[Any, int | None]:
        """Locks the rows, and returns their tokens by primary key."""
        return {tuple(key): token for token, *key in self._on.execute(self._rows, execution_options={_CLAIM: True})}

    def store(self, keys: Sequence[Any], token: int) -> set[int]:
        """Writes the token, and returns the tokens that the rows have afterwards."""
        table, connection = self._table, self._connection
        condition = or_(*(and_(*(part == value for part, value in zip(table.primary_key, key))) for key in keys))
        unchanged = {each: each for each in table.c if each.onupdate is not None}
        connection.execute(table.update().where(condition).values({**unchanged, self._fence: token}))
        for state in map(inspect, list(self._on) if self._on is not connection else ()):
            if table in state.mapper.tables and state.identity in keys and (loaded := set(state.attrs.keys()) - state.unloaded):
                self._on.refresh(state.object, loaded)  # The session would otherwise return what it read before the claim.
        return set(connection.scalars(select(self._fence).where(condition).with_for_update()))


def _wait_first(connection: Connection, cursor: object, sql: str, parameters: object, context: Any, many: bool) -> None:
    def run(statement: str, values: Any) -> Sequence[Any]:
        result = connection.exec_driver_sql(statement, values)
        return result.all() if result.returns_rows else []

    if context is not None and context.execution_options.get(_CLAIM):
        _wait_in_innodb(sql, parameters, run)


def _is_in_transaction(connection: Connection) -> bool:
    """Asks the database, because SQLAlchemy reports a transaction in autocommit mode too."""
    if connection.dialect.name == "sqlite":
        driver: Any = connection.connection.driver_connection
        return bool(driver.in_transaction)
    try:
        connection.begin_nested().commit()
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        return False
    return True
