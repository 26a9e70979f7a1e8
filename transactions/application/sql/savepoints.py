"""Makes each savepoint a scope of the current transaction (core/scopes.py), so that its rollback also undoes messages, keys and actions.

An ORM session sends SAVEPOINT only before its next statement, so its savepoints are followed through its events as well.
"""

import re
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from quorate.transactions.application.core.current import open_transaction
from quorate.transactions.application.core.scopes import Savepoint, Scope, ScopeTree, enclosing_scopes
from quorate.transactions.application.sql.session_events import hold_back_commit_listeners, listen_to_all_sessions
from quorate.transactions.application.sql.session_writes import writes_of

STATEMENT = re.compile(
    r"(?is)(?:\s|/\*.*?\*/|--[^\n]*\n)*+(?:(?P<begin>SAVEPOINT)|(?:RELEASE|(?P<rollback>ROLLBACK)(?:\s+(?:WORK|TRANSACTION))?\s+TO)"
    r"(?:\s+SAVEPOINT)?)\s+[\"`]?(?P<name>[\w$]+)"
)
SCOPES_MAX = 16
"""The depth from which a connection's savepoints share one scope. Some programs set thousands of savepoints without releasing them."""

_scopes: WeakKeyDictionary[SessionTransaction, Scope] = WeakKeyDictionary()
_rolled_back: WeakSet[SessionTransaction] = WeakSet()


def _begin(tree: ScopeTree, connection: object) -> Scope:
    scope = Scope(tree, "a savepoint")
    scope.connection = connection
    return scope


def follow_statement(connection: object, sql: str, *, is_final: bool = False) -> None:
    """Begins or ends scopes as a statement does. In SQL, a savepoint survives a rollback to it. With `is_final`, it is not used again."""
    if (statement := STATEMENT.match(sql)) is None or (transaction := open_transaction()) is None:
        return
    name, stack = statement["name"].lower(), transaction.life.scopes.savepoints.setdefault(connection, [])
    if not statement["begin"] and any(each.name == name for each in reversed(stack)):
        ended = ""
        while ended != name:
            ended, scope, effect_index = stack.pop()
            if effect_index is None:
                scope.end(has_failed=bool(statement["rollback"]))
            elif statement["rollback"] and scope.effects is not None:
                scope.tree.discard(scope, scope.effects[effect_index:])
    if statement["begin"] or (statement["rollback"] and not is_final):
        if len(stack) >= SCOPES_MAX and (shared := stack[-1].scope) in enclosing_scopes.get():
            stack.append(Savepoint(name, shared, len(shared.effects or ())))
        else:
            stack.append(Savepoint(name, _begin(transaction.life.scopes, connection)))


def follow_sessions() -> None:
    """Installs the listeners on all existing and future sessions. This function is idempotent."""
    if not event.contains(Session, "after_commit", _on_commit):
        event.listen(Session, "after_transaction_create", _on_begin)
        listen_to_all_sessions("before_commit", hold_back_commit_listeners)
        listen_to_all_sessions("after_commit", _on_commit)
        listen_to_all_sessions("after_rollback", _on_rollback)
        listen_to_all_sessions("after_transaction_end", _on_end)


def _on_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.nested and (owner := open_transaction()) is not None:
        _scopes[transaction] = _begin(owner.life.scopes, session.bind)
    elif transaction.origin is SessionTransactionOrigin.SUBTRANSACTION and (writes := writes_of(session)) is not None:
        writes.on_flush(has_begun=True)


def _on_rollback(session: Session) -> None:
    if (transaction := session.get_nested_transaction()) is not None:
        _rolled_back.add(transaction)


def _on_commit(session: Session) -> None:
    if (transaction := session.get_nested_transaction()) is not None and (scope := _scopes.pop(transaction, None)) is not None:
        scope.end()


def _on_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.nested and (scope := _scopes.pop(transaction, None)) is not None:
        # Merely closing an ordinary session says nothing about the transaction's work.
        scope.end(has_failed=transaction in _rolled_back or writes_of(session) is not None)
    elif transaction.origin is SessionTransactionOrigin.SUBTRANSACTION and (writes := writes_of(session)) is not None:
        writes.on_flush(has_begun=False)
