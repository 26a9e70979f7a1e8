"""The private and undocumented members of SQLAlchemy that Quorate uses, because they have no public equivalent.

Invariant: no member is read with a default, so a release of SQLAlchemy that removes one causes an AttributeError or an ImportError.

Relies on internals of SQLAlchemy: five settings of an engine, `_backslash_escapes`, `dispatch`, `greenlet_spawn`, `await_only`,
`_async_soft_close`, and replacing a result's cursor. After a change: `AttributeError` or `ImportError`. Tested by
tests/integration/transactions/sql/test_library_internals.py.
"""

from collections.abc import Callable, Iterable
from typing import Any

from sqlalchemy.engine import CursorResult, Dialect, Engine
from sqlalchemy.orm import Session
from sqlalchemy.util import (
    await_only as await_only,  # A "do_connect" listener has no connection whose `run_async` it could call.
    greenlet_spawn as greenlet_spawn,  # The public `run_sync` needs a connection that is already open.
)


class SoftClosing:
    """The base class of a cursor that replaces the cursor of an asynchronous driver."""

    async def _async_soft_close(self) -> None:
        """Does nothing. Since version 2.0.44, SQLAlchemy calls this method before it returns a result to a coroutine."""


def replace_cursor(result: CursorResult[Any], replacement: Callable[[Any], Any]) -> None:
    """Makes a result read its remaining rows from `replacement(cursor)`, unless the result has already closed its cursor."""
    if result.cursor is not None:
        result.cursor = replacement(result.cursor)


def engine_arguments(engine: Engine) -> dict[str, Any]:
    """Returns the arguments of `create_engine` that an engine does not expose."""
    dialect: Any = engine.dialect
    return {
        "isolation_level": dialect._on_connect_isolation_level,
        "json_serializer": dialect._json_serializer,
        "json_deserializer": dialect._json_deserializer,
        "pool_pre_ping": engine.pool._pre_ping,
        "pool_recycle": engine.pool._recycle,
    }


def has_backslash_escapes(mysql: Dialect) -> bool:
    """Returns False if the sql_mode of a MariaDB or MySQL engine includes NO_BACKSLASH_ESCAPES."""
    return bool(mysql._backslash_escapes)  # type: ignore[attr-defined]


def connection_listeners(engine: Engine) -> dict[str, list[Callable[..., object]]]:
    """Returns the listeners that run for each use of one of the engine's connections, by event name."""
    return {
        "begin": list(engine.dispatch.begin),
        "engine_connect": list(engine.dispatch.engine_connect),
        "checkout": list(engine.pool.dispatch.checkout),
    }


def session_listeners(session: Session, name: str) -> Iterable[Callable[[Session], object]]:
    listeners: Iterable[Callable[[Session], object]] = getattr(session.dispatch, name)
    return listeners


def wrap_session_listeners(session: Session, name: str, wrap: Callable[[Any], object]) -> None:
    """Replaces the collection of one session's listeners, which SQLAlchemy calls for the event, by `wrap(collection)`."""
    setattr(session.dispatch, name, wrap(getattr(session.dispatch, name).for_modify(session.dispatch)))
