"""Makes each savepoint a scope of the current transaction (client/scopes.py), so that its rollback also undoes messages, keys and actions.

An ORM session sends SAVEPOINT only before its next statement, so its savepoints are followed through its events as well.
"""

import re
from weakref import WeakKeyDictionary

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from quorate.transactions.client.current import open_transaction
from quorate.transactions.client.scopes import Scope, ScopeTree

STATEMENT = re.compile(
    r"(?is)(?:\s|/\*.*?\*/|--[^\n]*\n)*+(?:(?P<begin>SAVEPOINT)|(?:RELEASE|(?P<rollback>ROLLBACK)(?:\s+(?:WORK|TRANSACTION))?\s+TO)"
    r"(?:\s+SAVEPOINT)?)\s+[\"`]?(?P<name>[\w$]+)"
)

_of_sessions: WeakKeyDictionary[SessionTransaction, Scope] = WeakKeyDictionary()


def _begin(tree: ScopeTree, connection: object) -> Scope:
    scope = Scope(tree, "a savepoint")
    scope.connection = connection
    return scope


def follow_statement(connection: object, sql: str, *, is_final: bool = False) -> None:
    """Begins or ends scopes as a statement does. In SQL, a savepoint survives a rollback to it. With `is_final`, it is not used again."""
    if (statement := STATEMENT.match(sql)) is None or (transaction := open_transaction()) is None:
        return
    name, stack = statement["name"].lower(), transaction._scopes.savepoints.setdefault(connection, [])
    if not statement["begin"] and name in dict(stack):
        ended = ""
        while ended != name:
            ended, scope = stack.pop()
            scope.end(has_failed=bool(statement["rollback"]))
    if statement["begin"] or (statement["rollback"] and not is_final):
        stack.append((name, _begin(transaction._scopes, connection)))


def follow_sessions() -> None:
    """Installs the listeners on all existing and future sessions. This function is idempotent."""
    if not event.contains(Session, "after_commit", _on_commit):
        event.listen(Session, "after_transaction_create", _on_begin)
        event.listen(Session, "after_commit", _on_commit)
        event.listen(Session, "after_transaction_end", _on_end)


def _on_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.nested and (owner := open_transaction()) is not None:
        _of_sessions[transaction] = _begin(owner._scopes, session.bind)


def _on_commit(session: Session) -> None:
    if (transaction := session.get_nested_transaction()) is not None and (scope := _of_sessions.pop(transaction, None)) is not None:
        scope.end()


def _on_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.nested and (scope := _of_sessions.pop(transaction, None)) is not None:
        scope.end(has_failed=True)
