"""Chooses the tables that the SQL backend uses in a PostgreSQL database that has several schemas.

Invariant: the three tables of a process are in one schema, whatever its search path. That is its own schema if it is marked as separate,
and otherwise the schema of the oldest unmarked tables. Another search path reaches those through views of the same names, which earlier
releases use like tables.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorate.errors import BadRequest, Forbidden, own_refusal
from quorate.primitives.backends.sql.database import LOCK_WAIT_S
from quorate.primitives.backends.sql.tables import COLUMNS, advice, create_statement, grant_statement

SEPARATE = "quorate: separate"
"""The text in the comment of a schema that shares no locks or jobs with other schemas."""
CREATION_LOCK = int.from_bytes(b"quoratel")
"""The key of the advisory lock under which tables are created."""
_IS_SEPARATE = f"strpos(coalesce(obj_description(n.oid, 'pg_namespace'), ''), '{SEPARATE}') > 0"
_RELATIONS = f"FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relname IN {tuple(COLUMNS)} AND relpersistence <> 't'"
_SHARED = f"{_RELATIONS} AND relkind <> 'v' AND NOT {_IS_SEPARATE}"
_POSITION = "array_position(current_schemas(false), nspname)"
_SOURCE = """
    SELECT source.relnamespace::regnamespace::text FROM pg_rewrite
    JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = pg_rewrite.oid AND refclassid = 'pg_class'::regclass
    JOIN pg_class source ON source.oid = refobjid WHERE ev_class = c.oid AND source.oid <> c.oid LIMIT 1
"""
SURVEY = f"""
    WITH own AS (
        SELECT nspname, {_IS_SEPARATE} AS is_separate FROM pg_namespace n WHERE nspname = ANY(current_schemas(false))
        ORDER BY {_IS_SEPARATE} OR EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname IN {tuple(COLUMNS)}) DESC,
            {_POSITION} LIMIT 1
    ), shared AS (
        SELECT nspname, pg_has_role(relowner, 'USAGE') AND pg_has_role(relowner, current_user, 'MEMBER') AS is_trusted
        {_SHARED} ORDER BY relname <> 'quorate_locks', c.oid LIMIT 1
    ), lasting AS (
        SELECT nspname FROM pg_namespace n WHERE nspname = 'public' AND NOT {_IS_SEPARATE}
            AND has_schema_privilege(oid, 'CREATE') AND has_schema_privilege(oid, 'USAGE')
    )
    SELECT coalesce(quote_ident(own.nspname), '') AS own, coalesce(quote_ident(home), '') AS home,
        coalesce(is_separate, false) AS is_separate, shared.nspname IS NULL AS is_first, coalesce(is_trusted, true) AS is_trusted,
        quote_ident(current_user) AS grantee,
        ARRAY(
            SELECT ARRAY[
                relname::text, quote_ident(nspname), coalesce(({_SOURCE}), quote_ident(nspname)),
                ({_POSITION} IS NOT NULL)::text, ({_IS_SEPARATE})::text
            ] {_RELATIONS} AND ({_POSITION} IS NOT NULL OR nspname = home) ORDER BY {_POSITION}
        ) AS relations
    FROM (SELECT) AS one LEFT JOIN own ON true LEFT JOIN shared ON true LEFT JOIN lasting ON true,
        LATERAL (SELECT CASE WHEN is_separate THEN own.nspname ELSE coalesce(shared.nspname, lasting.nspname, own.nspname) END AS home) AS h
"""
"""The query for a `Layout`. The first shared tables go to `public` if possible, because a tenant's schema may be dropped one day."""
_CHECK_NO_TABLES = f"DO $$ BEGIN IF EXISTS (SELECT {_SHARED}) THEN RAISE duplicate_table; END IF; END $$"
_MERGE_CONFLICTS = {
    "quorate_locks": "DO NOTHING",
    "quorate_runs": "(job) DO UPDATE SET token = excluded.token, version = excluded.version, record = excluded.record "
    "WHERE excluded.token > kept.token",
}
"""The tables whose rows a merger keeps. Tokens follow the clock, so the counters are not needed."""


class Relation(NamedTuple):
    """A table or a view that has the name of one of the backend's tables."""

    name: str
    schema: str
    source: str
    """The schema of the table that stores the rows."""
    is_on_path: bool
    is_separate: bool

    @classmethod
    def parse(cls, fields: Sequence[str]) -> Relation:
        name, schema, source, is_on_path, is_separate = fields
        return cls(name, schema, source, is_on_path == "true", is_separate == "true")

    @property
    def is_view(self) -> bool:
        return self.source != self.schema


class Layout(NamedTuple):
    """The tables as one connection sees them. The names of schemas and of the user are quoted."""

    own: str
    """The first schema of the search path that is marked or has a relation, otherwise its first schema, otherwise an empty string."""
    home: str
    """The schema of the tables that the connection must use. They may not exist yet."""
    is_separate: bool
    is_first: bool
    """True if the database has no shared tables yet."""
    is_trusted: bool
    """True if the user and the owner of the shared tables have the same privileges. The owner's triggers run with those of the user."""
    grantee: str
    relations: list[Relation]
    """The relations of the search path, in its order, and those of the schema `home`."""

    @property
    def missing(self) -> list[str]:
        """The names that do not lead to the schema `home`. The search path may find them in another set of tables."""
        found = self._found
        return [name for name in COLUMNS if name not in found or found[name].source != self.home]

    @property
    def is_elsewhere(self) -> bool:
        """True if the tables that the connection must use exist in another schema than its own."""
        return self.home != self.own and not self.is_first

    @property
    def _found(self) -> dict[str, Relation]:
        """The relation to which the search path resolves each name."""
        return {each.name: each for each in reversed(self.relations) if each.is_on_path}

    def check_shared(self) -> None:
        """Raises Refused if the search path leads to a second set of tables, which an earlier release or a migration has created."""
        for each in (each for each in self.relations if each in self._found.values()):
            if not (self.is_separate or each.is_separate or each.is_view or each.schema == self.home):
                raise own_refusal(
                    f"search_path leads to the tables for locks in schema {each.schema}, but other processes use those in schema "
                    f"{self.home}, so two could hold one lock. The tables must be merged. {self._choice(self._merger(each.schema))}"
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
            *([_CHECK_NO_TABLES] if self.is_first and not self.is_separate else []),
            *self._creating(),
        ]

    def remedy(self) -> str:
        """Returns the advice for missing tables or privileges."""
        if not self.own:
            return f"search_path names no schema that {self.grantee} may use. Create that schema, or grant the USAGE privilege on it."
        set_up = [*self._creating(), self._grant()]
        if self.is_elsewhere and self.missing:
            return f"To share those in schema {self.home}, schema {self.own} needs views. {self._choice(set_up)}"
        return advice(set_up)

    def _choice(self, sharing: list[str]) -> str:
        separation = f"COMMENT ON SCHEMA {self.own} IS '{SEPARATE}'"
        return f"{advice(sharing)}\nOr, if schema {self.own} needs locks and jobs of its own, as a tenant does, run: {separation};"

    def _grant(self) -> str:
        tables = (f"{self.own if name in self.missing else self._found[name].schema}.{name}" for name in COLUMNS)
        return grant_statement(", ".join(tables), self.grantee)

    def _merger(self, schema: str) -> list[str]:
        """Returns the transaction that replaces the tables of a schema with views. Its holders and the records of its jobs are kept."""
        names = self._tables_in(schema)
        tables = ", ".join(f"{schema}.{name}" for name in names)
        return [
            "BEGIN",
            *self._creating_tables(),
            f"LOCK TABLE {tables}",
            *(self._copying(schema, name) for name in names if name in _MERGE_CONFLICTS),
            f"DROP TABLE {tables}",
            *self._creating_views(schema, COLUMNS),
            *(self._creating_views(self.own, self.missing) if self.own != schema else []),
            self._grant(),
            "COMMIT",
        ]

    def _creating(self) -> list[str]:
        # Views lead to the wrong set once a schema at either end has been marked. Processes may still hold locks through them.
        former = {
            each.source
            for each in self.relations
            if each.name == "quorate_locks" and each.schema in (self.own, self.home) and each.source != self.home
        }
        return [
            *self._creating_tables(),
            *self._creating_views(self.own, self.missing),
            *(self._copying(schema, "quorate_locks") for schema in sorted(former)),
        ]

    def _creating_tables(self) -> list[str]:
        return [
            *(f"DROP VIEW {self.home}.{each.name}" for each in self.relations if each.schema == self.home and each.is_view),
            *(create_statement(name, "postgresql", self.home) for name in COLUMNS if name not in self._tables_in(self.home)),
        ]

    def _creating_views(self, schema: str, names: Iterable[str]) -> list[str]:
        return [f"CREATE OR REPLACE VIEW {schema}.{name} AS TABLE {self.home}.{name}" for name in names if schema != self.home]

    def _copying(self, schema: str, name: str) -> str:
        return f"INSERT INTO {self.home}.{name} AS kept SELECT * FROM {schema}.{name} ON CONFLICT {_MERGE_CONFLICTS[name]}"

    def _tables_in(self, schema: str) -> list[str]:
        return [each.name for each in self.relations if each.schema == schema and not each.is_view]
