"""Creates the `Session` objects that threads use in transactions.

The asyncio implementation manages each session through an `AsyncSession`, and the thread gets the `Session` inside it.

Invariant: a session is flushed in the application's thread, so the application's ORM listeners and lazy loads never run on the loop.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.errors import BadRequest
from quorate.sync.bridge.calls import call_in_thread
from quorate.sync.transactions.connection import ThreadConnection
from quorate.sync.transactions.transaction import state_of
from quorate.transactions.application.core.current import current
from quorate.transactions.application.sql.database import ACTION_TIMEOUT_S
from quorate.transactions.application.sql.sessions import JOINING, Sessions, refuse_other_connections
from quorate.transactions.application.sql.sqlalchemy_internals import greenlet_spawn


class _ThreadSession(AsyncSession):
    async def run_sync[T](self, fn: Callable[..., T], *arg: Any, **kw: Any) -> T:
        """Runs the function in a thread. The asyncio implementation calls this method to flush the session before the commit."""
        context = current.get()
        async with nullcontext() if context is None else state_of(context.life).flushing:
            return await call_in_thread(partial(fn, self.sync_session, *arg, **kw))


class ThreadSessions(Sessions):
    """The session factory of one database. `maker` creates the sessions that the application sees."""

    def __init__(self, factory: Callable[..., orm.Session] | None) -> None:
        made: object = factory.class_ if isinstance(factory, orm.sessionmaker) else factory or orm.Session
        if not (isinstance(made, type) and issubclass(made, orm.Session)):
            raise BadRequest(f"sessionmaker must be a sessionmaker or a subclass of Session in quorate.sync, got {factory!r:.80}")
        self.maker: Any = factory if isinstance(factory, orm.sessionmaker) else orm.sessionmaker(class_=made, expire_on_commit=False)
        self.engine: object = None
        """The application's synchronous engine. Entries of the sessionmaker's `binds` that name this engine join the transaction."""

    def reading(self, engine: AsyncEngine) -> AsyncSession:
        """Returns a placeholder that never connects. Check handlers read through the synchronous engine instead."""
        return AsyncSession(engine)

    async def connect(self, engine: AsyncEngine, connection_class: type[AsyncConnection]) -> AsyncConnection:
        context = current.get()
        # A transaction's own deadline comes first. This limit is for confirm and cancel handlers, which have no other.
        timeout_s = ACTION_TIMEOUT_S + (context.life.left if context is not None else 0)
        return connection_class(engine, await greenlet_spawn(ThreadConnection, engine.sync_engine, timeout_s))

    def joining(self, connection: AsyncConnection) -> AsyncSession:
        own = connection.sync_connection
        assert isinstance(own, ThreadConnection), own
        if (context := current.get()) is not None:
            state_of(context.life).unlockers.append(own._time_out)
        binds = {key: own if bind is self.engine else bind for key, bind in (self.maker.kw.get("binds") or {}).items()}
        session = self.maker(bind=own, binds=binds, **JOINING)
        refuse_other_connections(session)
        return _ThreadSession(connection, sync_session_class=lambda **_: session)  # type: ignore[arg-type]
