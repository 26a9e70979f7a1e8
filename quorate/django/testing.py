"""Keeps Quorate's tables and connections in step with Django's test databases. Outside tests, these signal receivers do nothing."""

from importlib import import_module

from django.db import connections
from django.db.backends.base.base import NO_DB_ALIAS, BaseDatabaseWrapper

from quorate.django.project import lifetime
from quorate.django.schema import CONTENTS, has_tables
from quorate.django.threads import close_idle_connections
from quorate.sync.django_internals import is_testing

MIGRATIONS = ("0001_initial", "0002_results")


def reset_tables(using: str, **arguments: object) -> None:
    """Prepares the tables for the next test. Django sends `post_migrate` after creating a test database, and after each flush.

    Django's own flush and its setup without migrations both handle only the tables of models.
    """
    connection = connections[using]
    if not is_testing() or not has_tables(connection):
        return
    existing = connection.introspection.table_names()
    with connection.cursor() as cursor:
        for name in MIGRATIONS:
            for operation in import_module(f"quorate.django.migrations.{name}").Migration.operations:
                if operation.name not in existing:
                    for statement in operation.statements(connection.vendor):
                        cursor.execute(statement)
        if "plan" not in arguments:  # Only `migrate` passes a plan.
            for table, (_, condition) in CONTENTS.items():
                cursor.execute(f"DELETE FROM {table} WHERE {condition}")


def release_test_database(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Closes Quorate's connections when Django connects without a database, which it does to drop or to clone a test database."""
    if connection.alias == NO_DB_ALIAS and is_testing():
        lifetime.stop()
        close_idle_connections()
