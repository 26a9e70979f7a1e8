"""Which tables the SQL backend uses in a PostgreSQL database that has several schemas.

Invariant: all users of a database use its oldest set of tables, whatever their search paths, unless their own set is marked as separate.
Another search path reaches that set through views of the same names, which earlier releases use like tables.
"""

from collections.abc import Iterable
from typing import NamedTuple

from quorate.errors import BadRequest, Forbidden, own_refusal
from quorate.primitives.backends.sql.database import LOCK_WAIT_S
from quorate.primitives.backends.sql.tables import COLUMNS, advice, create_statement, grant_statement

SEPARATE = "separate"
"""The comment on a table `quorate_locks` whose schema shares no locks with other schemas."""
CREATION_LOCK = int.from_bytes(b"quoratel")
"""The key of the advisory lock under which tables are created."""
_SCHEMA = "(SELECT quote_ident(nspname) FROM pg_namespace WHERE oid = relnamespace)"
_IS_SEPARATE = f"obj_description(pg_class.oid, 'pg_class') IS NOT DISTINCT FROM '{SEPARATE}'"
_SHARED = f"FROM pg_class WHERE relname = 'quorate_locks' AND relkind = 'r' AND relpersistence <> 't' AND NOT {_IS_SEPARATE}"
SURVEY = f"""
    SELECT coalesce(own.schema, quote_ident(current_schema()), '') AS own,
        CASE WHEN own.is_separate THEN own.schema ELSE coalesce(shared.schema, '') END AS home,
        coalesce(own.relkind = 'r', false) AS has_table, coalesce(shared.is_trusted, true) AS is_trusted,
        ARRAY(SELECT name FROM unnest(ARRAY{list(COLUMNS)}) AS name WHERE to_regclass(name) IS NULL) AS missing,
        ARRAY(SELECT relname FROM pg_class WHERE relnamespace = shared.relnamespace AND relname = ANY(ARRAY{list(COLUMNS)})) AS shared,
        quote_ident(current_user) AS grantee
    FROM (SELECT) AS one
    LEFT JOIN (
        SELECT {_SCHEMA} AS schema, relkind, {_IS_SEPARATE} AS is_separate FROM pg_class WHERE oid = to_regclass('quorate_locks')
    ) AS own ON true
    LEFT JOIN (
        SELECT {_SCHEMA} AS schema, relnamespace,
            pg_has_role(relowner, 'USAGE') AND pg_has_role(relowner, current_user, 'MEMBER') AS is_trusted
        {_SHARED} ORDER BY oid LIMIT 1
    ) AS shared ON true
"""
"""The query for a `Layout`."""
_CHECK_NO_TABLES = f"DO $$ BEGIN IF EXISTS (SELECT {_SHARED}) THEN RAISE duplicate_table; END IF; END $$"


class Layout(NamedTuple):
    """The tables as one connection sees them. The names of schemas and of the user are quoted."""

    own: str
    """The schema in which the search path finds `quorate_locks` or would create it, or an empty string if there is none."""
    home: str
    """The schema of the tables that the connection must use, or an empty string if they do not exist yet."""
    has_table: bool
    """True if `quorate_locks` in the schema `own` is a table, and not a view."""
    is_trusted: bool
    """True if the user and the owner of the shared tables have the same privileges. The owner's triggers run with those of the user."""
    missing: list[str]
    """The names that the search path does not find."""
    shared: list[str]
    """The tables that the oldest set has."""
    grantee: str

    @property
    def is_elsewhere(self) -> bool:
        return self.home not in ("", self.own)

    def check_shared(self) -> None:
        """Raises Refused if the search path leads to a second set of tables, which an earlier release or a migration has created."""
        if self.is_elsewhere and self.has_table:
            raise own_refusal(
                f"search_path leads to the tables for locks in schema {self.own}, but other processes use those in schema {self.home}, "
                f"so two could hold one lock. The tables must be merged. {self._choice(self._merger())}"
            )

    def creation(self) -> list[str]:
        """Returns the transaction that creates what is missing. It fails if another process has just created tables in any schema."""
        if not self.own:
            raise BadRequest(self.remedy())
        if self.is_elsewhere and not self.is_trusted:
            raise Forbidden(f"search_path does not lead to the tables for locks, which another user owns. {self.remedy()}")
        return [
            "SET LOCAL TRANSACTION ISOLATION LEVEL READ COMMITTED",  # The check must see the commit that it has waited for.
            f"SET LOCAL lock_timeout = '{LOCK_WAIT_S}s'",
            f"SELECT pg_advisory_xact_lock({CREATION_LOCK})",
            *([] if self.home else [_CHECK_NO_TABLES]),
            *self._creating(),
        ]

    def remedy(self) -> str:
        """Returns the advice for missing tables or privileges."""
        if not self.own:
            return f"search_path names no schema that {self.grantee} may use. Create that schema, or grant the USAGE privilege on it."
        if self.is_elsewhere and self.missing:
            return f"To share those in schema {self.home}, schema {self.own} needs views. {self._choice(self._set_up())}"
        return advice(self._set_up())

    def _choice(self, sharing: list[str]) -> str:
        separation = [] if self.has_table else [*self._creating_own(), self._grant()]
        separation.append(f"COMMENT ON TABLE {self.own}.quorate_locks IS '{SEPARATE}'")
        return (
            f"{advice(sharing)}\nOr, if schema {self.own} needs locks and jobs of its own, as a tenant does, run: {'; '.join(separation)};"
        )

    def _set_up(self) -> list[str]:
        return [*self._creating(), self._grant()]

    def _grant(self) -> str:
        return grant_statement(self._own_tables(), self.grantee)

    def _own_tables(self) -> str:
        return ", ".join(f"{self.own}.{table}" for table in COLUMNS)

    def _merger(self) -> list[str]:
        """Returns the transaction that replaces a second set of tables with views. Its holders and the records of its jobs are kept."""
        return [
            "BEGIN",
            *self._creating_own(),
            *self._creating_shared(),
            f"LOCK TABLE {self._own_tables()}",
            f"INSERT INTO {self.home}.quorate_locks SELECT * FROM {self.own}.quorate_locks ON CONFLICT DO NOTHING",
            f"INSERT INTO {self.home}.quorate_runs AS kept SELECT * FROM {self.own}.quorate_runs ON CONFLICT (job) DO UPDATE "
            "SET token = excluded.token, version = excluded.version, record = excluded.record WHERE excluded.token > kept.token",
            f"DROP TABLE {self._own_tables()}",
            *self._creating_views(COLUMNS),
            self._grant(),
            "COMMIT",
        ]

    def _creating(self) -> list[str]:
        return [*self._creating_shared(), *self._creating_views(self.missing)] if self.is_elsewhere else self._creating_own()

    def _creating_own(self) -> list[str]:
        return [create_statement(table, "postgresql", self.own) for table in self.missing]

    def _creating_shared(self) -> list[str]:
        return [create_statement(table, "postgresql", self.home) for table in COLUMNS if table not in self.shared]

    def _creating_views(self, tables: Iterable[str]) -> list[str]:
        return [f"CREATE OR REPLACE VIEW {self.own}.{table} AS TABLE {self.home}.{table}" for table in tables]
