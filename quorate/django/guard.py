"""Applies the rules of transactions/actions/writes.py to Django's connections. Every alias in DATABASES counts as a declared database."""

from collections.abc import Callable, Mapping
from typing import Any

from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.db import BaseDatabaseCache
from django.db.backends.base.base import BaseDatabaseWrapper

from quorate.transactions.actions.writes import StepWrites, admit_write, guarded_transaction
from quorate.transactions.sql.statements import has_changed_nothing, is_ordinary, is_write


def install_guard(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Adds the guard to a connection. This function is a receiver of `connection_created`."""
    if _guard not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _guard)  # The end of an enclosing `execute_wrapper` block removes the last wrapper.


def _guard(execute: Callable[..., object], sql: Any, parameters: object, many: bool, context: Mapping[str, Any]) -> object:
    if (transaction := guarded_transaction()) is None:
        return execute(sql, parameters, many, context)
    connection, step = context["connection"], None
    text = sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql  # psycopg composes SQL from objects.
    text = text.decode(errors="replace") if isinstance(text, bytes) else text
    if is_write(text, is_mysql=connection.vendor == "mysql") and not _is_cache_eviction(connection, text):
        step = admit_write(transaction, text, connection.alias, connection, remedy="Use an `@action` of that database")
    result = execute(sql, parameters, many, context)
    if step is not None and not has_changed_nothing(text, context["cursor"]):
        _record(step, connection, text)
    return result


def _is_cache_eviction(connection: BaseDatabaseWrapper, sql: str) -> bool:
    """Returns True if `sql` deletes entries of a database cache, as reading an expired entry does. A cache may lose entries at any time."""
    return is_ordinary(sql) and any(
        f"{sql} ".startswith(f"DELETE FROM {connection.ops.quote_name(str(cache.get('LOCATION')))} ")
        and isinstance(caches[alias], BaseDatabaseCache)
        for alias, cache in settings.CACHES.items()
    )


def _record(step: StepWrites, connection: BaseDatabaseWrapper, sql: str) -> None:
    def keep() -> None:
        step.writes[keep] = lambda: True

    if connection.in_atomic_block and is_ordinary(sql):  # MariaDB and MySQL commit DDL implicitly.
        connection.on_commit(keep)  # Django discards the hook if it rolls back the transaction or the savepoint.
        step.writes[keep] = lambda: any(entry[1] is keep for entry in connection.run_on_commit)
    else:
        keep()
