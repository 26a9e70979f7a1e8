"""The tables of the SQL backend. Processes of other Quorate versions share them, so their columns and keys must not change.

- `quorate_locks` has a row for each holder and waiter. A row without a token is a tombstone, which rejects a delayed request to join.
- `quorate_lock_tokens` has a fixed number of token counters, which all lock names share.
- `quorate_runs` has a row for each `OncePerPeriod` job.

All text is ASCII, so that neither the database's encoding nor its collation affects which names are equal.
"""

from collections.abc import Iterable
from hashlib import sha256

from quorate.primitives.backends.interface import prefix_of

COUNTER_COUNT = 64
"""The number of token counters. Contenders that use the same counter commit one after another."""
COLUMNS = {
    "quorate_locks": (
        "id {key} PRIMARY KEY, queue {key}, token BIGINT, ttl_ms BIGINT NOT NULL, expires_ms BIGINT NOT NULL, "
        "name {text} NOT NULL, description {text} NOT NULL, UNIQUE (queue, token)"
    ),
    "quorate_lock_tokens": "counter INTEGER NOT NULL PRIMARY KEY, token BIGINT NOT NULL, version BIGINT NOT NULL",
    "quorate_runs": "job {key} PRIMARY KEY, name {text} NOT NULL, token BIGINT NOT NULL, version BIGINT NOT NULL, record {text} NOT NULL",
}


def create_statement(table: str, vendor: str, schema: str = "") -> str:
    """Returns the CREATE TABLE statement for "postgresql", "mysql" or "sqlite"."""
    key = 'VARCHAR(32) COLLATE "C" NOT NULL' if vendor == "postgresql" else "VARCHAR(32) NOT NULL"
    columns = COLUMNS[table].format(key=key, text="MEDIUMTEXT" if vendor == "mysql" else "TEXT")
    options = " ENGINE = InnoDB CHARACTER SET ascii COLLATE ascii_bin" if vendor == "mysql" else ""
    return f"CREATE TABLE IF NOT EXISTS {schema}{schema and '.'}{table} ({columns}){options}"


def grant_statement(table: str, grantee: str) -> str:
    return f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {grantee}"


def advice(statements: Iterable[str]) -> str:
    return f"As an administrator, run: {'; '.join(statements)};"


def key_of(kind: str, name: str) -> str:
    """Returns the key of a wait queue or a job. Raises BadRequest for a name that a cluster would refuse too."""
    return sha256(prefix_of(kind, name)).hexdigest()[:32]


def counter_of(queue: str) -> int:
    return int(queue[:4], 16) % COUNTER_COUNT


def escaped(text: str) -> str:
    return text.encode("unicode_escape").decode()


def unescaped(text: str) -> str:
    return text.encode().decode("unicode_escape", "replace")
