"""Refuses writes through Django's connections that a global transaction could not roll back.

Invariant: a refused write never reaches the database, and it fails the global transaction even if the application catches the error.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import _GeneratorContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar, overload

from django.db.backends.base.base import BaseDatabaseWrapper

from quorate.errors import BadRequest
from quorate.transactions.client.context import TransactionContext, current
from quorate.transactions.sql.statements import is_write

F = TypeVar("F", bound=Callable[..., object])

_permission: ContextVar[tuple[TransactionContext | None, str | None]] = ContextVar("quorate_write_permission", default=(None, None))
"""The transaction in which writes are allowed, and the only alias that they may use, or None for every alias."""


class WriteOutsideAction(BadRequest):
    """A statement tried to write through a Django connection inside a global transaction, but outside an action.

    Such a write would survive a rollback. The statement was not run, and the global transaction will roll back.
    """


@overload
def allow_writes(using: F) -> F: ...


@overload
def allow_writes(using: str | None = None) -> "_GeneratorContextManager[None]": ...


def allow_writes(using: str | Callable[..., object] | None = None) -> object:
    """Allows writes inside the current global transaction that are not part of it. Use it in a `with` statement or as a decorator.

    The writes commit as they would without Quorate, and **they remain if the global transaction is rolled back**. That suits an audit log
    or a database cache. The permission does not extend to a transaction that begins inside the block.

    Args:
        using: The alias of the only database that may be written. By default, all databases may be written.
    """
    # Like `transaction.atomic`, the decorator needs no parentheses.
    return _allowing(None)(using) if callable(using) else _allowing(using)


@contextmanager
def _allowing(using: str | None) -> Iterator[None]:
    token = _permission.set((current.get(), using))
    try:
        yield
    finally:
        _permission.reset(token)


def install_guard(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Adds the guard to a connection. This function is a receiver of `connection_created`."""
    if _guard not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _guard)  # The end of an enclosing `execute_wrapper` block removes the last wrapper.


def _guard(execute: Callable[..., object], sql: Any, parameters: object, many: bool, context: Mapping[str, Any]) -> object:
    transaction = current.get()
    if transaction is not None and not transaction.is_closed:
        connection = context["connection"]
        if _permission.get() not in ((transaction, None), (transaction, connection.alias)):
            text = sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql  # psycopg composes SQL from objects.
            text = text.decode(errors="replace") if isinstance(text, bytes) else text
            if is_write(text, is_mysql=connection.vendor == "mysql"):
                refusal = WriteOutsideAction(
                    f"this write to database {connection.alias!r} is not part of transaction {transaction.gid}, so a rollback would not "
                    f"undo it: {' '.join(text.split()[:3]):.80} ... Move it into an `@action` of that database or out of the "
                    "transaction, or wrap it in `with allow_writes():` if it should survive a rollback"
                )
                transaction.fail(refusal)
                raise refusal
    return execute(sql, parameters, many, context)
