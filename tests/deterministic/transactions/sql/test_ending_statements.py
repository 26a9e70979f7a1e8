"""Tests which statements end a transaction, and which only look as if they did."""

import pytest

from quorate.transactions.application.sql.statements import is_ordinary, mysql_ending, standard_ending

PROCEDURES = {
    (None, "harmless"): "BEGIN DECLARE n INT; IF n THEN SET n = TRUNCATE(1.5, 0); END IF; CREATE TEMPORARY TABLE t (n INT); END",
    (None, "recursive"): "BEGIN CALL recursive(); END",
    ("other", "outer one"): "CALL inner_one()",
    ("other", "inner_one"): "BEGIN START TRANSACTION; UPDATE t SET n = 1; END",
}


@pytest.mark.parametrize(
    ("sql", "ending"),
    [
        ("commit", "COMMIT"),
        ("-- why\n /* and; how */ End", "END"),
        ("ROLLBACK AND CHAIN", "ROLLBACK"),
        ("abort;", "ABORT"),
        ("PREPARE  TRANSACTION 'x'", "PREPARE TRANSACTION"),
        ("UPDATE t SET s = 'a\\'; COMMIT", "COMMIT"),
        ("SELECT E'a\\'; COMMIT'", None),
        ("SELECT '; COMMIT', \"; COMMIT\" -- ; COMMIT", None),
        ("DO $body$ BEGIN PERFORM 1; END $body$", None),
        ("CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END", None),
        ("ROLLBACK WORK TO SAVEPOINT a", None),
        ("PREPARE query AS SELECT 1", None),
        ("CREATE TABLE t (n int)", None),
    ],
)
def test_postgresql_statements_that_end_a_transaction_are_recognized(sql: str, ending: str | None) -> None:
    assert ending == standard_ending(sql)
    assert not (ending and is_ordinary(sql))


def test_the_body_of_a_sqlite_trigger_does_not_end_the_transaction() -> None:
    assert standard_ending("CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b; END", is_single=True) is None


@pytest.mark.parametrize(
    ("sql", "ending"),
    [
        ("# why\ncommit work", "COMMIT"),
        ("SELECT 1; begin", "BEGIN"),
        ("START TRANSACTION READ ONLY", "START TRANSACTION"),
        ("XA END 'a'", "XA END"),
        ("CREATE OR REPLACE TABLE t (n INT)", "CREATE"),
        ("/*!40101 ALTER TABLE t DISABLE KEYS */", "ALTER"),
        ("SET STATEMENT max_statement_time = 1 FOR DROP TABLE t", "DROP"),
        ("LOCK TABLES t WRITE", "LOCK"),
        ("ANALYZE LOCAL TABLE t", "ANALYZE LOCAL TABLE"),
        ("SET @@session.autocommit = ON", "SET @@SESSION.AUTOCOMMIT"),
        ("BEGIN NOT ATOMIC IF 1 THEN TRUNCATE t; END IF; END", "TRUNCATE"),
        ("CALL other.`outer one`(1)", "START TRANSACTION in the procedure inner_one"),
        ("EXECUTE IMMEDIATE CONCAT('DROP TABLE ', @name)", "DROP"),
        ("PREPARE s FROM 'commit'", "COMMIT"),
        ("PREPARE s FROM 'SELECT 1'; DROP PREPARE s", None),
        ("CALL harmless()", None),
        ("CALL recursive()", None),
        ("CALL unreadable()", None),
        ("CREATE OR REPLACE TEMPORARY TABLE t (n INT)", None),
        ("DROP  TEMPORARY TABLE t", None),
        ("ROLLBACK TO a", None),
        ("SET autocommit = 0", None),
        ("SET @autocommit = 1", None),
        ("ANALYZE SELECT 1", None),
        ("BEGIN NOT ATOMIC SELECT 1; END", None),
        ("INSERT INTO `a;commit` VALUES ('it\\'s; COMMIT', \"; DROP TABLE t\");", None),
    ],
)
def test_mysql_statements_that_end_a_transaction_are_recognized(sql: str, ending: str | None) -> None:
    assert ending == mysql_ending(sql, lambda routine: PROCEDURES.get(routine, ""))
    assert not (ending and is_ordinary(sql))
