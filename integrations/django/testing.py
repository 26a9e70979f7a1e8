"""Keeps Quorate's tables and connections in step with Django's test databases. Outside tests, these signal receivers do nothing.

Relies on internals of Django: see integrations/django/guard.py.
"""

from collections.abc import Callable
from functools import partial
from importlib import import_module

from django.db import connections
from django.db.backends.base.base import NO_DB_ALIAS, BaseDatabaseWrapper
from quorate.django.locks import is_test_database, project_backend, sqlite_file
from quorate.django.project import lifetime
from quorate.django.schema import CONTENTS, NOW, has_tables
from quorate.django.threads import close_idle_connections
from quorate.sql_tables import LOCK_TABLES
from quorate.sync.django_internals import is_in_test_case, is_testing

MIGRATIONS = ("0001_initial", "0002_results", "0003_locks")


def reset_tables(using: str, **arguments: object) -> None:
    """Prepares the tables for the next test. Django sends `post_migrate` after creating a test database, and after each flush.

    Django's own flush and its setup without migrations both handle only the tables of models.
    """
    connection = connections[using]
    if not is_testing():
        return
    is_flush = "plan" not in arguments  # Only `migrate` passes a plan.
    project_backend._reset_state()
    if is_test_database(using) and (file := sqlite_file(using)) is not None:
        file.unlink(missing_ok=True)
    if not has_tables(connection):
        return
    existing = connection.introspection.table_names()
    with connection.cursor() as cursor:
        for name in MIGRATIONS:
            for operation in import_module(f"quorate.django.migrations.{name}").Migration.operations:
                if operation.name not in existing:
                    for statement in operation.statements(connection.vendor):
                        cursor.execute(statement)
        for table, (_, condition) in CONTENTS.items():
            # With --keepdb, an interrupted run or another process can have left locks and job records.
            if is_flush or (table in LOCK_TABLES and is_test_database(using)):
                cursor.execute(f"DELETE FROM {table} WHERE {condition.format(now=NOW[connection.vendor])}")


def watch_test_cases(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Makes the rollback of a `TestCase` discard the test's locks and job records too. This function is a receiver of `connection_created`.

    Django sends no signal at the end of a test, but `TestCase` calls `set_rollback` there.
    """
    if is_testing() and "set_rollback" not in vars(connection):
        vars(connection)["set_rollback"] = partial(_set_rollback, connection, connection.set_rollback)


def _set_rollback(connection: BaseDatabaseWrapper, original: Callable[[bool], None], rollback: bool) -> None:
    original(rollback)
    if rollback and is_in_test_case(connection):
        project_backend._reset_state()


def release_test_database(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Closes Quorate's connections when Django connects without a database, which it does to drop or to clone a test database."""
    if connection.alias == NO_DB_ALIAS and is_testing():
        project_backend._reset_state()
        lifetime.stop()
        close_idle_connections()
