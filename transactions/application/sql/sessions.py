"""Creates the application's sessions from the sessionmaker or session class that the application supplies.

A session that takes part in a transaction uses that transaction's connection and no other. The session cannot commit the transaction.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from quorate.enclosing import must_be_awaited
from quorate.errors import BadRequest

MAKERS = (async_sessionmaker, sessionmaker)
JOINING = {"join_transaction_mode": "rollback_only", "twophase": False}
"""The options of a session that joins a transaction.

With another join_transaction_mode, closing the session would discard its writes, or its commit() would end the transaction.
"""
CHANGING_METHODS = ("execute", "scalar", "scalars", "delete", "delete_all", "merge", "merge_all", "run_sync", "rollback")
"""The coroutine methods of a session without which its transaction would commit something else."""


@cache
def _checking_awaits(kind: type[AsyncSession]) -> type[AsyncSession]:
    """Returns a subclass in which a call without `await` fails the transaction."""
    methods = {name: must_be_awaited(getattr(kind, name)) for name in CHANGING_METHODS if hasattr(kind, name)}
    return type(kind.__name__, (kind,), {**methods, "__module__": kind.__module__})


def plain_session(connection: AsyncConnection) -> AsyncSession:
    return _checking_awaits(AsyncSession)(bind=connection, expire_on_commit=False)


def engine_of(maker: Any) -> object:
    """Returns the engine to which a sessionmaker is bound."""
    if (engine := maker.kw.get("bind")) is None:
        raise BadRequest(
            "the sessionmaker is not bound to an engine; pass a URL or an AsyncEngine as the `url` argument, and pass the "
            "sessionmaker as the `sessionmaker` argument"
        )
    return engine


class Sessions:
    """The session factory of one database."""

    def __init__(self, factory: Callable[..., AsyncSession]) -> None:
        """Creates the factory. Raises BadRequest unless `factory` is a subclass of `AsyncSession` or a sessionmaker for such a subclass."""
        made: object = getattr(factory, "class_", None) if isinstance(factory, MAKERS) else factory
        if not (isinstance(made, type) and issubclass(made, AsyncSession)):
            raise BadRequest(f"sessionmaker must be an async_sessionmaker or a subclass of AsyncSession, got {type(factory).__name__}")
        self._factory: Any = factory if isinstance(factory, MAKERS) else async_sessionmaker(class_=made, expire_on_commit=False)

    def reading(self, engine: AsyncEngine) -> AsyncSession:
        session: AsyncSession = self._factory(bind=engine)
        return session

    async def connect(self, engine: AsyncEngine, connection_class: type[AsyncConnection]) -> AsyncConnection:
        """Opens a connection that can be passed to `joining`."""
        return await connection_class(engine)

    def joining(self, connection: AsyncConnection) -> AsyncSession:
        """Returns a session that joins the transaction that is open on `connection`."""
        binds = {key: connection if bind is connection.engine else bind for key, bind in (self._factory.kw.get("binds") or {}).items()}
        session: AsyncSession = self._factory(bind=connection, binds=binds, **JOINING)
        kind: type = type(session)
        session.__class__ = _checking_awaits(kind)
        refuse_other_connections(session.sync_session)
        return session


def refuse_other_connections(session: Session) -> None:
    event.listen(session, "after_begin", _check_connection, insert=True)


def _check_connection(session: Session, transaction: object, connection: Connection) -> None:
    if connection is not session.bind:
        raise BadRequest(
            "the session's `binds` option or get_bind() method chose a connection outside the transaction. Writes on that "
            "connection would not commit with the transaction. Declare each engine as a database, with a sessionmaker that "
            "uses only that engine"
        )
