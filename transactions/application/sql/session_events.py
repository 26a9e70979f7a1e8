"""Runs the `after_commit` and `after_rollback` listeners of a transaction's session, which never ends its database transaction itself.

Invariant: the listeners learn the outcome of the global transaction. A phase that belongs to none, as in a confirm handler or a durable
saga, reports its own commit. `session.commit()`, which only flushes, runs no `after_commit` listener.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from quorate.transactions.application.core.current import open_transaction
from quorate.transactions.application.core.listeners import call_listener
from quorate.transactions.application.sql.session_writes import writes_of
from quorate.transactions.application.sql.sqlalchemy_internals import session_listeners, wrap_session_listeners

Listener = Callable[[Session], object]

_own_listeners: set[Callable[..., object]] = set()


def listen_to_all_sessions(name: str, listener: Callable[..., object]) -> None:
    """Installs one of Quorate's own listeners, which only SQLAlchemy calls."""
    _own_listeners.add(listener)
    event.listen(Session, name, listener)


def listeners_of(session: Session, name: str) -> list[Listener]:
    """Returns the application's listeners of an event."""
    return [each for each in session_listeners(session, name) if not any(each is own for own in _own_listeners)]


class SessionEvents:
    """The outcome listeners of one session. Create it in the context of the session's transaction."""

    def __init__(self, session: AsyncSession) -> None:
        self._session = session
        owner = open_transaction()
        self._host = owner if owner is not None and owner.defers_effects else None
        self._is_flushed = False

    def on_flushed(self) -> None:
        """Hands the listeners to the global transaction, once the application has finished with the session."""
        self._is_flushed = True
        if self._host is not None:
            for call in self._calls("after_commit"):
                self._host.add_commit_listener(call, "a commit listener")
            self._host.life.rollback_listeners.extend(self._calls("after_rollback"))

    async def on_ended(self, *, has_committed: bool) -> None:
        if self._host is None:
            for call in self._calls("after_commit" if has_committed else "after_rollback"):
                await call_listener(call)
        elif not self._is_flushed:
            self._host.life.rollback_listeners.extend(self._calls("after_rollback"))

    def _calls(self, name: str) -> list[Callable[[], Any]]:
        return [partial(self._session.run_sync, listener) for listener in listeners_of(self._session.sync_session, name)]


class _OnlyForSavepoints:
    """Stands in for a session's `after_commit` listeners. SQLAlchemy also calls them when a savepoint is released."""

    def __init__(self, listeners: Any) -> None:
        self._listeners = listeners

    def __getattr__(self, name: str) -> object:
        return getattr(self._listeners, name)

    def __iter__(self) -> object:
        return iter(self._listeners)

    def __call__(self, session: Session) -> None:
        if session.in_nested_transaction():
            self._listeners(session)


def hold_back_commit_listeners(session: Session) -> None:
    """Keeps the application's `commit()` from announcing a commit. This is a listener of `before_commit`."""
    if writes_of(session) is not None and not isinstance(session_listeners(session, "after_commit"), _OnlyForSavepoints):
        wrap_session_listeners(session, "after_commit", _OnlyForSavepoints)
