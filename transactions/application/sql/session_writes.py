"""Attributes the writes of a session to the scopes (core/scopes.py) that have made them.

Invariant: a change to an ORM object belongs to the scope in which it was made, and not to the one in which it happens to be flushed.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary, ref

from sqlalchemy import inspect
from sqlalchemy.engine import Connection
from sqlalchemy.orm import Session

from quorate.enclosing import current_local_work
from quorate.transactions.application.core.current import open_transaction
from quorate.transactions.application.core.scopes import OpenSession, enclosing_scopes, held_sessions
from quorate.transactions.application.sql.statements import is_write

COMPARED_MAX = 200
"""The number of unflushed objects above which they are only counted. Comparing them at each savepoint would make an import quadratic."""
REPEATABLE_READ = re.compile("repeatable.read", re.IGNORECASE)
SNAPSHOT_READ = re.compile(r"(?is)\A\s*(SELECT|WITH)\b(?!.*\b(FOR\s+(UPDATE|SHARE)|SHARE\s+MODE)\b).*\bFROM\b")
"""Matches the queries that fix the snapshot of a transaction on MariaDB and MySQL. On PostgreSQL, every statement does."""

_of_sessions: WeakKeyDictionary[Session, ref[SessionWrites]] = WeakKeyDictionary()
"""The values are weak too, because a connection can refer to its session through a listener."""


class SessionWrites(OpenSession):
    """The writes of one open database transaction."""

    is_branch = False
    """True if the database transaction stays open until the global one ends."""
    has_written = False
    isolation = ""
    _is_flushing = False

    def __init__(self, session: Session) -> None:
        self._local_work = current_local_work.get()
        self._session = ref(session)
        self.connection = session.bind
        self.outer_scopes = enclosing_scopes.get()
        _of_sessions[session] = ref(self)

    def become_branch(self) -> None:
        self.is_branch, self.outer_scopes = True, ()

    def pending(self) -> dict[object, object]:
        if (session := self._session()) is None:
            return {}
        groups = session.new, (dirty := session.dirty), session.deleted
        if sum(counts := tuple(map(len, groups))) > COMPARED_MAX:
            return {counts: None}
        changes: dict[object, object] = {}  # The values keep the objects alive, so that their ids stay unique.
        for group_index, group in enumerate(groups):
            for instance in filter(session.is_modified, group) if group is dirty else group:
                changes[id(instance), group_index] = instance
                values, unmodified = dict(inspect(instance).dict), inspect(instance).unmodified
                changes.update(((id(instance), name, id(value)), value) for name, value in values.items() if name not in unmodified)
        return changes

    def on_flush(self, *, has_begun: bool) -> None:
        self._is_flushing = has_begun and self.record_pending()

    def record_pending(self) -> bool:
        if enclosing_scopes.get() == self.outer_scopes or (owner := open_transaction()) is None or not (pending := self.pending()):
            return False
        owner.life.scopes.record_write(self, pending)
        return True

    def on_statement(self, connection: Connection, sql: str) -> None:
        is_in_scope = enclosing_scopes.get() != self.outer_scopes and not self._is_flushing
        is_mysql = connection.dialect.name in ("mysql", "mariadb")
        if not self.has_snapshot and REPEATABLE_READ.fullmatch(self.isolation) and (not is_mysql or SNAPSHOT_READ.search(sql)):
            self.has_snapshot = True
            if self._local_work is not None:
                self._local_work.has_snapshot = True
        if (is_in_scope or (self.is_branch and not self.has_written)) and is_write(sql, is_mysql=is_mysql):
            self.has_written = True
            if is_in_scope and (owner := open_transaction()) is not None:
                owner.life.scopes.record_write(self)


def writes_of(session: Session) -> SessionWrites | None:
    """Returns None for an ordinary session."""
    return _of_sessions[session]() if session in _of_sessions else None


@contextmanager
def holding(session: Session) -> Iterator[None]:
    """Wraps the code that has been given a session, so that the scopes in that code notice their changes to its objects."""
    writes = writes_of(session)
    assert writes is not None, "the session belongs to an open transaction"
    sessions = {} if (owner := open_transaction()) is None else owner.life.scopes.sessions
    sessions[writes] = None
    if is_outermost := not writes.is_held:
        held_sessions.set((*(each for each in held_sessions.get() if each.is_held), writes))
        writes.is_held = True
    try:
        yield
        writes.record_pending()
    finally:
        if is_outermost:
            writes.is_held = False
            if not writes.is_branch:
                sessions.pop(writes, None)
            held_sessions.set(tuple(each for each in held_sessions.get() if each.is_held))
