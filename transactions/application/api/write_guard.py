"""Applies the rules of actions/writes.py to every SQLAlchemy engine of the process, including engines that Quorate was never given.

Invariant: only the application's writes to a database of the current transaction's coordinator are checked. Outside a transaction, a
listener only follows generated ids (sql/visibility.py).
"""

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import WeakSet, ref

from sqlalchemy import event
from sqlalchemy.engine import AdaptedConnection, Connection, Engine

from quorate.loops import running_loop
from quorate.transactions.application.actions.writes import admit_write, current_step
from quorate.transactions.application.core.current import decided_owner, decided_owner_in_thread, owning_transaction
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.write_rights import StepWrites
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.application.sql.location import Location, may_write_to
from quorate.transactions.application.sql.open_transaction import is_autocommit, is_quorate_connection
from quorate.transactions.application.sql.routines import is_reading_call
from quorate.transactions.application.sql.savepoints import follow_sessions
from quorate.transactions.application.sql.statements import has_changed_nothing, is_ordinary, is_write, writes_temporary_table
from quorate.transactions.application.sql.urls import DIALECTS, MARIADB
from quorate.transactions.application.sql.visibility import follow_generated_ids

_rolled_back: WeakSet[object] = WeakSet()
"""The local transactions that the database has rolled back, on connections that a saga step has written to."""
_may_have_committed: WeakSet[object] = WeakSet()
"""The local transactions in which a statement such as COMMIT or TRUNCATE has followed a write. Their rollback proves nothing."""


def guard_engines() -> None:
    """Installs the listeners on all existing and future engines. This function is idempotent."""
    follow_sessions()
    # A listener for a connection event, such as "before_cursor_execute", would slow down every statement by several microseconds.
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        if not event.contains(Engine, name, _before_statement):
            event.listen(Engine, name, _before_statement)


def _before_statement(cursor: object, sql: str, *arguments: Any) -> None:
    if (context := arguments[-1]) is None:  # Only sequences run without a context.
        return
    connection: Connection = context.root_connection
    follow_generated_ids(connection, connection.dialect.name, sql)
    if (transaction := owning_transaction()) is None or is_quorate_connection(connection):
        return
    resources, backend = transaction.participants.resources.values(), connection.dialect.name

    def query(text: str) -> Sequence[object]:
        return connection.exec_driver_sql(text).all()

    if not is_write(sql, is_mysql=DIALECTS.get(backend) is MARIADB, query=query):
        return
    if names := [each.name for each in resources if isinstance(each, SqlDatabase) and _reaches(connection, sql, each.connections)]:
        remedy = "Use the session that this database's `session()` or `action` provides"
        only_reads, is_temporary = (partial(check, sql, backend, query) for check in (is_reading_call, writes_temporary_table))
        step = admit_write(
            transaction, sql, *names, remedy=remedy, only_reads=only_reads, is_temporary=is_temporary, decided=partial(_decided, connection)
        )
        if step is not None:
            _record(step, connection, sql, context)


def _decided(connection: Connection, transaction: ActionHost) -> ActionHost | None:
    driver: object = connection.connection.dbapi_connection
    if isinstance(driver, AdaptedConnection) and running_loop() is transaction.life.log.loop:
        return driver.run_async(lambda _: decided_owner(transaction.life.log))
    return decided_owner_in_thread(transaction)


def _reaches(connection: Connection, sql: str, declared: Connections) -> bool:
    """Returns True if a write on an application's connection can reach a declared database."""
    # An engine shares its dialect object with the copies that `execution_options` makes, and with no other engine.
    if any(connection.dialect is engine.dialect for engine in declared.known_engines):
        return True
    if DIALECTS.get(connection.dialect.name) is not declared.dialect:
        return False
    url, own, expected = connection.engine.url, declared.engine.url, declared.location
    is_same_address = bool(url.host) and (url.host, url.port) == (own.host, own.port)
    if expected is None:  # Quorate has not reached the database yet, so only the URLs can be compared.
        if not is_same_address or declared.dialect is not MARIADB:
            return is_same_address and url.database == own.database
        expected = Location("", own.database)
    if connection.dialect.name == "postgresql" and url.database and url.database not in (own.database, expected.database):
        return False
    return may_write_to(expected, connection, sql, is_same_server=is_same_address)


def _record(step: StepWrites, connection: Connection, sql: str, context: object) -> None:
    """Counts a write as lasting until it is known to have changed nothing or to have been rolled back."""
    local = connection.get_transaction() if is_ordinary(sql) else None  # MariaDB and MySQL commit DDL implicitly.
    step.record(ref(context), sql, lambda: local not in _rolled_back or local in _may_have_committed)
    event.listen(connection, "after_cursor_execute", _after_statement)  # `listen` ignores duplicates.
    event.listen(connection, "rollback", _on_rollback)


def _after_statement(connection: Connection, cursor: Any, sql: str, parameters: object, context: object, many: bool) -> None:
    if (step := current_step()) is not None and not many and has_changed_nothing(sql, cursor):
        step.writes.pop(ref(context), None)
    elif not is_ordinary(sql) and "SAVEPOINT" not in sql and (local := connection.get_transaction()) is not None:
        _may_have_committed.add(local)


def _on_rollback(connection: Connection) -> None:
    local = None if connection.invalidated else connection.get_transaction()
    if local is not None and is_autocommit(connection.dialect.driver, connection.connection) is False:
        _rolled_back.add(local)
