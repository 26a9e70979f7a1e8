"""Applies the rules of actions/writes.py to every SQLAlchemy engine of the process, including engines that Quorate was never given.

Invariant: only the application's writes to a database of the current transaction's coordinator are checked. Outside a transaction, a
listener reads a context variable and returns.
"""

from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine

from quorate.transactions.actions.writes import StepWrites, admit_write, current_step, guarded_transaction
from quorate.transactions.sql.connections import Connections
from quorate.transactions.sql.database import SqlDatabase
from quorate.transactions.sql.location import locate
from quorate.transactions.sql.open_transaction import is_quorate_connection
from quorate.transactions.sql.statements import has_changed_nothing, is_ordinary, is_write
from quorate.transactions.sql.urls import DIALECTS, MARIADB

_steps: WeakKeyDictionary[object, StepWrites] = WeakKeyDictionary()
"""The saga step of each running write, by SQLAlchemy's execution context."""


def guard_engines() -> None:
    """Installs the listeners on all existing and future engines. This function is idempotent."""
    if not event.contains(Engine, "before_cursor_execute", _before_statement):
        event.listen(Engine, "before_cursor_execute", _before_statement, retval=True)


def _before_statement(connection: Connection, _: object, sql: str, parameters: object, context: object, many: bool) -> tuple[str, object]:
    if (transaction := guarded_transaction()) is None or is_quorate_connection(connection):
        return sql, parameters
    if is_write(sql, is_mysql=DIALECTS.get(connection.dialect.name) is MARIADB):
        resources = transaction.participants.resources.values()
        if names := [each.name for each in resources if isinstance(each, SqlDatabase) and _reaches(connection, each.connections)]:
            remedy = "Use the session that this database's `session()` or `action` provides"
            if (step := admit_write(transaction, sql, *names, remedy=remedy)) is not None:
                _steps[context] = step
                event.listen(connection, "after_cursor_execute", _after_statement)  # `listen` ignores duplicates.
                event.listen(connection, "rollback", _on_rollback)
    return sql, parameters


def _reaches(connection: Connection, declared: Connections) -> bool:
    """Returns True if an application's connection leads to a declared database."""
    # An engine shares its dialect object with the copies that `execution_options` makes, and with no other engine.
    if any(connection.dialect is engine.dialect for engine in declared.known_engines):
        return True
    if DIALECTS.get(connection.dialect.name) is not declared.dialect:
        return False
    url, own, expected = connection.engine.url, declared.engine.url, declared.location
    is_same_address = bool(url.host) and (url.host, url.port) == (own.host, own.port)
    if expected is None:  # Quorate has not reached the database yet.
        return is_same_address and url.database == own.database
    if connection.dialect.name != "sqlite" and url.database and url.database not in (own.database, expected.database):
        return False
    found = locate(connection)
    return expected == (found._replace(server=expected.server) if is_same_address else found)


def _after_statement(connection: Connection, cursor: Any, sql: str, parameters: object, context: object, many: bool) -> None:
    if context in _steps and not has_changed_nothing(sql, cursor):
        can_be_rolled_back = is_ordinary(sql) and _is_in_transaction(connection)  # MariaDB and MySQL commit DDL implicitly.
        _steps[context].writes[connection.get_transaction() if can_be_rolled_back else sql] = lambda: True


def _on_rollback(connection: Connection) -> None:
    if (step := current_step()) is not None:
        step.writes.pop(connection.get_transaction(), None)


def _is_in_transaction(connection: Connection) -> bool:
    """Asks the driver, because SQLAlchemy reports a transaction even in autocommit mode. The answer for an unknown driver is False."""
    driver: Any = connection.connection.driver_connection
    match connection.dialect.driver:
        case "pysqlite" | "aiosqlite":
            return bool(driver.in_transaction)
        case "asyncpg":
            return bool(driver.is_in_transaction())
        case "psycopg" | "psycopg2":
            return not driver.autocommit
        case "pymysql" | "mysqldb" | "asyncmy" | "aiomysql":
            return not driver.get_autocommit()
    return False
