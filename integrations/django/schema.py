"""The migration operation that creates one of Quorate's tables.

Invariant: reversing a migration drops nothing while any table holds rows that still matter.
"""

from collections.abc import Callable

from django.db import router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.exceptions import IrreversibleError
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from quorate.django.configuration import VENDORS
from quorate.primitives.backends.sql.postgresql import PostgreSQL
from quorate.primitives.backends.sql.scripts import MySQL, SQLite

APP_LABEL = "quorate"
CONTENTS = {
    "quorate_outbox": ("unpublished messages", "1 = 1"),
    "quorate_dead_letters": ("dead letters", "1 = 1"),
    "quorate_inbox": ("the ids of messages that must not be handled again", "1 = 1"),
    "quorate_branches": ("the records of actions that must not run again", "gid <> 'identity'"),
    "quorate_results": ("the results of actions in durable sagas", "1 = 1"),
    "quorate_locks": ("locks that are in use", "token > 0 AND expires_ms >= {now}"),
    "quorate_runs": ("the records of periodic jobs that must not run again", "1 = 1"),
}
"""For each table whose rows cannot be recreated: a description of the rows, and the SQL condition that selects them."""
NOW = {each.vendor: each.now for each in (PostgreSQL, MySQL, SQLite)}
"""The SQL that replaces `{now}` in these conditions."""


def has_tables(connection: BaseDatabaseWrapper) -> bool:
    """Returns True if Quorate's tables belong in this database."""
    return connection.vendor in VENDORS and router.allow_migrate(connection.alias, APP_LABEL)


class CreateTable(Operation):
    """Creates a table, or adopts it if Quorate has already created it. `columns` returns the definitions for a database vendor.

    `fill` is an idempotent statement that inserts the table's initial rows.
    """

    def __init__(self, name: str, columns: Callable[[str], list[str]], mysql_options: str, fill: str = "") -> None:
        self.name = name
        self._columns = columns
        self._mysql_options = mysql_options
        self._fill = fill

    def describe(self) -> str:
        return f"Create table {self.name}"

    def statements(self, vendor: str) -> list[str]:
        """Returns the CREATE TABLE statement, followed by the statement that fills the table, if there is one."""
        columns = ",\n".join(f"    {column}" for column in self._columns(vendor))
        options = f" {self._mysql_options}" if vendor == "mysql" else ""
        return [f"CREATE TABLE IF NOT EXISTS {self.name} (\n{columns}\n){options}", *filter(None, [self._fill])]

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Does nothing, because the table has no model."""

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        connection = schema_editor.connection
        if not has_tables(connection):
            return
        # IF NOT EXISTS is not enough. On PostgreSQL, a new table would hide one in a later schema of the search path.
        is_adopted = not schema_editor.collect_sql and self.name in connection.introspection.table_names(include_views=True)
        for statement in self.statements(connection.vendor)[1 if is_adopted else 0 :]:
            schema_editor.execute(statement, None)

    def database_backwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        connection, is_view = schema_editor.connection, False
        if has_tables(connection):
            if not schema_editor.collect_sql:
                _check_empty(connection)  # All tables are checked first, because MariaDB cannot roll DROP TABLE back.
                names = connection.introspection.table_names
                is_view = self.name in {*names(include_views=True)} - {*names()}  # It leads to the locks of another schema.
            schema_editor.execute(f"DROP {'VIEW' if is_view else 'TABLE'} IF EXISTS {self.name}")


def _check_empty(connection: BaseDatabaseWrapper) -> None:
    existing, found = connection.introspection.table_names(), []
    with connection.cursor() as cursor:
        for table, (contents, condition) in CONTENTS.items():
            if table in existing:
                cursor.execute(f"SELECT 1 FROM {table} WHERE {condition.format(now=NOW[connection.vendor])} LIMIT 1")
                if cursor.fetchone() is not None:
                    found.append(f"{table} holds {contents}")
    if found:
        raise IrreversibleError(
            f"Quorate's tables in database {connection.alias!r} were not dropped, because {', and '.join(found)}. Let `manage.py "
            "quorate_worker` finish its work, and delete the remaining rows. To keep the tables instead, repeat this command with --fake."
        )
