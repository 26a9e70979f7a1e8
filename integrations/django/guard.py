"""Applies the rules of actions/writes.py to Django's connections. Every alias in DATABASES counts as a declared database.

Relies on internals of Django: wrapping the public methods of a connection, and `TestCase` calling `set_rollback` after each test. After a
change: `AttributeError`. Tested by tests/integration/django/test_cases.py.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.db import BaseDatabaseCache
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from quorate.sync.atomic_blocks import note_write
from quorate.sync.django_internals import has_commit_hook
from quorate.transactions.application.actions.writes import admit_write
from quorate.transactions.application.core.current import owning_transaction
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.write_rights import StepWrites
from quorate.transactions.application.sql.routines import is_reading_call
from quorate.transactions.application.sql.savepoints import follow_statement
from quorate.transactions.application.sql.statements import has_changed_nothing, is_ordinary, is_write, writes_temporary_table
from quorate.transactions.application.sql.visibility import follow_generated_ids

DRIVER_METHODS = {
    "postgresql": {"stream": "{}", "copy": "{}", "copy_expert": "{}", "copy_from": "COPY FROM STDIN", "callproc": "DO $$ {} $$"},
    "mysql": {"callproc": "CALL {}"},
    "sqlite": {"executescript": "{}"},
}
"""The cursor methods that bypass Django's execute wrappers, with a template that turns the first argument into the statement."""
FIRST_PARAMETERS = ("query", "statement", "sql", "procname")
"""The names that the drivers give to the first parameter of these methods."""


def install_guard(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Adds the guard to a connection. This function is a receiver of `connection_created`."""
    if _guard not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _guard)  # The end of an enclosing `execute_wrapper` block removes the last wrapper.
        factory: Any = connection
        factory.make_cursor = partial(_guarded_cursor, connection.make_cursor)
        factory.make_debug_cursor = partial(_guarded_cursor, connection.make_debug_cursor)


def _guard(execute: Callable[..., object], sql: Any, parameters: object, many: bool, context: Mapping[str, Any]) -> object:
    connection = context["connection"]
    if isinstance(sql, str):
        follow_generated_ids(connection, connection.vendor, sql)
    if (transaction := owning_transaction()) is None:
        return execute(sql, parameters, many, context)
    text = _text(sql, connection)
    follow_statement(connection, text)
    step = _admit(transaction, connection, text)
    if step is not None and (many or not is_ordinary(text)):  # A part of the work can remain even if the statement fails.
        _record(step, connection, text)
        step = None
    result = execute(sql, parameters, many, context)
    if step is not None and not has_changed_nothing(text, context["cursor"]):
        _record(step, connection, text)
    return result


def _guarded_cursor(wrap: Callable[[Any], CursorWrapper], cursor: Any) -> CursorWrapper:
    """Wraps a driver's cursor as Django does, and adds the guard to its `DRIVER_METHODS`."""

    def call(name: str, template: str, /, *args: object, **kwargs: object) -> object:
        plain = wrap(cursor)  # A reference to the guarded wrapper would create a cycle.
        note_write(plain.db)
        if (transaction := owning_transaction()) is not None:
            text = template.format(_text(args[0] if args else next(filter(None, map(kwargs.get, FIRST_PARAMETERS)), ""), plain.db))
            if (step := _admit(transaction, plain.db, text)) is not None:
                step.record(object(), text)
        return getattr(plain, name)(*args, **kwargs)

    guarded = wrap(cursor)
    for name, template in DRIVER_METHODS.get(guarded.db.vendor, {}).items():
        if hasattr(cursor, name):
            setattr(guarded, name, partial(call, name, template))
    if guarded.db.vendor == "mysql":
        # A later statement or a procedure fails in a result that `close` reads. `with cursor` ignores only the driver's error classes.
        vars(guarded)["close"] = guarded.db.wrap_database_errors(cursor.close)
    return guarded


def _text(sql: Any, connection: BaseDatabaseWrapper) -> str:
    text = sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql  # psycopg composes SQL from objects.
    return text.decode(errors="replace") if isinstance(text, bytes) else str(text)


def _admit(transaction: ActionHost, connection: BaseDatabaseWrapper, sql: str) -> StepWrites | None:
    """Applies `admit_write` to a statement, unless it only reads or it writes a database cache."""

    def query(text: str) -> Sequence[object]:
        with connection.cursor() as cursor:
            cursor.execute(text)
            return list(cursor.fetchall())

    if not is_write(sql, is_mysql=connection.vendor == "mysql", query=query) or _writes_cache(connection, sql):
        return None
    remedy = "Use an `@action` of that database"
    only_reads, is_temporary = (partial(check, sql, connection.vendor, query) for check in (is_reading_call, writes_temporary_table))
    return admit_write(transaction, sql, connection.alias, connection, remedy=remedy, only_reads=only_reads, is_temporary=is_temporary)


def _writes_cache(connection: BaseDatabaseWrapper, sql: str) -> bool:
    """Returns True if `sql` writes the table of a database cache, which is outside the transaction like every other cache."""
    return is_ordinary(sql) and any(
        f"{sql} ".startswith(f"{verb} {connection.ops.quote_name(str(cache.get('LOCATION')))} ")
        and isinstance(caches[alias], BaseDatabaseCache)
        for alias, cache in settings.CACHES.items()
        for verb in ("INSERT INTO", "UPDATE", "DELETE FROM")
    )


def _record(step: StepWrites, connection: BaseDatabaseWrapper, sql: str) -> None:
    def keep() -> None:
        step.record(keep, sql)

    if connection.in_atomic_block and is_ordinary(sql):  # MariaDB and MySQL commit DDL implicitly.
        connection.on_commit(keep)  # Django discards the hook if it rolls back the transaction or the savepoint.
        step.record(keep, sql, partial(has_commit_hook, connection, keep))
    else:
        keep()
