"""`is_write` distinguishes the statements that change data from those that only read it or control the session."""

import pytest

from quorate.transactions.application.sql.statements import is_write, written_table

READS = [
    "SELECT 1",
    "(SELECT id FROM a) UNION (SELECT id FROM b);",
    "SELECT 'DELETE FROM a; UPDATE a SET b = 1' -- INSERT INTO a",
    'SELECT "into", a.update, last_update FROM a',
    "SELECT * FROM a FOR UPDATE OF a SKIP LOCKED",
    "WITH r AS (SELECT * FROM a FOR NO KEY UPDATE) SELECT r.set FROM r",
    "SELECT replace(name, 'a', 'b'), insert(name, 1, 1, 'x') FROM a",
    "EXPLAIN DELETE FROM a",
    "EXPLAIN ANALYZE SELECT 1",
    'SAVEPOINT "s1"; RELEASE SAVEPOINT "s1"; ROLLBACK TO SAVEPOINT "s1"',
    "BEGIN IMMEDIATE",
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    "SHOW FULL TABLES",
    "NOTIFY orders",
    "ANALYZE a",
    "ANALYZE TABLE a UPDATE HISTOGRAM ON b",
    "ANALYZE SELECT replace(b, 'a', 'b') FROM a FOR UPDATE",
    "OPTIMIZE TABLE a",
    "REINDEX TABLE a",
    "CHECKSUM TABLE a",
    "CREATE TEMPORARY TABLE t (id INT REFERENCES u ON UPDATE SET NULL ON DELETE CASCADE) ON COMMIT DELETE ROWS",
    "CREATE TEMP TABLE t AS SELECT * FROM a",
    "SELECT * INTO TEMP TABLE t FROM a",
    "COPY (SELECT * FROM a) TO STDOUT",
    "",
]
WRITES = [
    "insert into a values (1)",
    "/* SELECT */ UPDATE a SET b = 1",
    "-- SELECT\nDELETE FROM a",
    "SELECT 1; DELETE FROM a",
    "WITH gone AS (DELETE FROM a RETURNING *) SELECT * FROM gone",
    "WITH r AS (SELECT * FROM a FOR UPDATE) UPDATE a SET b = 1 FROM r",
    "WITH r AS (SELECT 1) INSERT INTO a SELECT * FROM r",
    "WITH r AS (SELECT 1) MERGE INTO a USING r ON true WHEN MATCHED THEN DELETE",
    "EXPLAIN (ANALYZE) DELETE FROM a",
    "SELECT * INTO copy FROM a",
    "REPLACE INTO a VALUES (1)",
    "TRUNCATE a",
    "CREATE TABLE a (b INT)",
    "CALL restock()",
    "CREATE TEMP TABLE t AS WITH gone AS (DELETE FROM a RETURNING *) SELECT * FROM gone",
    "ANALYZE UPDATE a SET b = 1",
    "COPY a FROM STDIN",
    "COPY (DELETE FROM a RETURNING *) TO STDOUT",
    "DO $$ BEGIN DELETE FROM a; END $$",
]


@pytest.mark.parametrize("is_mysql", [False, True])
def test_reads_are_distinguished_from_writes(is_mysql: bool) -> None:
    assert WRITES == [sql for sql in (*READS, *WRITES) if is_write(sql, is_mysql=is_mysql)]


@pytest.mark.parametrize(
    ("expected", "sql"),
    [
        (False, "SELECT `into` FROM a WHERE b = 'it\\'s; DELETE FROM a' # ; DELETE FROM a"),
        (False, "SELECT b INTO @b FROM a"),
        (False, "DO SLEEP(0)"),
        (True, "/*!50000 DELETE FROM a */"),
        (True, "SET STATEMENT max_statement_time = 1 FOR UPDATE a SET b = 1"),
        (True, "BEGIN NOT ATOMIC DELETE FROM a; END"),
        (True, "WITH r AS (SELECT 1 AS id) DELETE a FROM a JOIN r USING (id)"),
    ],
)
def test_the_syntax_of_mariadb_and_mysql_is_understood(expected: bool, sql: str) -> None:
    assert expected == is_write(sql, is_mysql=True)


@pytest.mark.parametrize(
    ("expected", "sql"),
    [
        ('"my shop".a', 'INSERT INTO "my shop".a(b) SELECT b FROM c'),
        ("a", "UPDATE ONLY a AS x SET b = ';';"),
        ("shop.a", "DELETE FROM shop.a WHERE b = 1"),
        (None, "INSERT INTO shop . a VALUES (1)"),
        (None, "UPDATE a JOIN b SET b.c = 1"),
        (None, "DELETE FROM a, b USING a JOIN b"),
        (None, "TRUNCATE a CASCADE"),
        (None, "INSERT INTO a VALUES (1); DELETE FROM b"),
    ],
)
def test_the_written_table_is_reported_only_if_it_is_evident(expected: str | None, sql: str) -> None:
    assert expected == written_table(sql, is_mysql=False)
