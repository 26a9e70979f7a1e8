"""The analysis of statements, which needs no database."""

import pytest

from quorate.errors import BadRequest
from quorate.transactions.application.at.sql import MARKER, marker
from quorate.transactions.application.at.syntax.analysis import analyze
from quorate.transactions.application.at.syntax.statement import Kind, OnConflict


def test_is_distinct_from_is_not_parsed_as_a_from_clause() -> None:
    statement = analyze("UPDATE item SET ok = a IS DISTINCT FROM b WHERE name IS DISTINCT FROM 'x'", "postgres").statement

    assert ("name IS DISTINCT FROM 'x'", False) == (statement.where, statement.is_joined)


@pytest.mark.parametrize(
    ("dialect", "text", "why"),
    [
        ("mysql", "UPDATE item SET n = 1 /*! , name = 'x' */", "executable comment"),
        ("mysql", "SET autocommit = 1", "can commit the transaction or write data"),
        ("mysql", "SET STATEMENT max_statement_time = 1 FOR DELETE FROM item", "can commit the transaction or write data"),
        ("mysql", "LOCK TABLES item WRITE", "LOCK TABLES is not supported"),
        ("mysql", "SELECT * FROM a UNION SELECT * FROM b FOR UPDATE", "single SELECT"),
        ("postgres", "SELECT * FROM a WHERE id IN (SELECT id FROM b FOR UPDATE)", "only in a FROM or WITH clause"),
        ("postgres", "EXPLAIN ANALYZE DELETE FROM item", "EXPLAIN is not supported"),
        ("postgres", "SELECT * INTO copy FROM item", "SELECT INTO"),
        ("postgres", "SELECT 1; DELETE FROM item", "2 statements"),
        ("postgres", "COMMIT", "COMMIT is not supported"),
        ("postgres", "ROLLBACK", "ROLLBACK is not supported"),
        ("postgres", "DELETE FROM item WHERE name = 'x", "quote or a comment is not closed"),
        ("sqlite", "INSERT OR REPLACE INTO item VALUES (1)", "OR REPLACE"),
        ("sqlite", "UPDATE OR FAIL item SET n = 1", "OR FAIL"),
        ("sqlite", "DELETE FROM item LIMIT 1 OFFSET 1", "offset"),
    ],
)
def test_a_statement_whose_writes_cannot_be_captured_is_refused(dialect: str, text: str, why: str) -> None:
    with pytest.raises(BadRequest, match=why):
        analyze(text, dialect)


@pytest.mark.parametrize(
    ("dialect", "style", "text", "keys"),
    [
        ("postgres", "numeric_dollar", "DELETE FROM t WHERE a = $2 AND b ? '$1 %' AND c = $1", (1, 0)),
        ("postgres", "pyformat", "DELETE FROM t WHERE a = %(x)s AND b ? '$1 %%' AND c = %(y)s", ("x", "y")),
        ("mysql", "format", "DELETE FROM t WHERE a = %s AND b ? '$1 %%' AND c = %s", (0, 1)),
    ],
)
def test_placeholders_become_markers_and_other_text_stays(dialect, style, text, keys) -> None:
    analysis = analyze(text, dialect, style)

    assert f"a = {marker(0)} AND b ? '$1 %' AND c = {marker(1)}" == " ".join(analysis.statement.where.split())
    assert keys == analysis.keys


def test_postgresql_folds_each_part_of_a_name_unless_it_is_quoted() -> None:
    statement = analyze(
        'INSERT INTO "Sales".Note AS n (Id) OVERRIDING SYSTEM VALUE VALUES (1) ON CONFLICT DO NOTHING', "postgres"
    ).statement

    assert (("Sales", "note", "n", "n"), ("id",), OnConflict.IGNORE) == (statement.target, statement.columns, statement.on_conflict)


@pytest.mark.parametrize(
    "text",
    [
        "INSERT INTO permission (delete, id) VALUES (1, 2)",
        "SELECT max(merge) AS from FROM t",
        "UPDATE t SET s = '/*! x */' RETURNING n AS limit",
    ],
)
def test_a_keyword_in_a_name_or_string_is_accepted(text: str) -> None:
    assert analyze(text, "postgres").statement.kind.name == text.split()[0].replace("SELECT", "READ")


def test_the_quoting_modes_of_mariadb_are_understood() -> None:
    statement = analyze(r"""UPDATE "order" SET "key" = '/*!' WHERE a LIKE b ESCAPE '\'""" + " ", "mysql", backslash_escapes=False).statement

    assert ("order", "key") == (statement.targets[0].name, statement.assignments[0].column)


def test_a_string_function_named_like_a_statement_is_a_read() -> None:
    assert Kind.READ is analyze("SELECT (REPLACE(name, 'a', 'b')) FROM item", "mysql").statement.kind


@pytest.mark.parametrize(
    ("dialect", "style", "row"),
    [
        ("postgres", "numeric_dollar", "(${0}::NUMERIC(10, 2), {0}, ${1}::TIMESTAMP WITH TIME ZONE)"),
        ("postgres", "pyformat", "(%(a{0})s::VARCHAR(20)[], NULL, %(b{1})s)"),
        ("mysql", "format", "(%s, {0}, %s)"),
        ("sqlite", "qmark", "(?, {0}, ?)"),
    ],
)
def test_the_rows_of_a_long_values_list_are_analyzed_like_any_others(dialect: str, style: str, row: str) -> None:
    def analyzed(separator: str) -> object:
        rows = separator.join(row.format(2 * index + 1, 2 * index + 2) for index in range(12))
        statement, keys = analyze(f"INSERT INTO item VALUES {rows} RETURNING {row.format(30, 31)}", dialect, style)
        return "".join(statement.text.split()), [[value.strip() for value in each] for each in statement.values], keys

    assert analyzed(",\n") == analyzed(", ")


@pytest.mark.parametrize("form", ["'{}'", "1 /* {} */", "$$ {} $$", "1 -- {}\n"])
def test_a_values_list_inside_a_string_or_a_comment_has_no_parameters(form: str) -> None:
    text = f"UPDATE item SET note = {form.format(', '.join(['($1, 2)'] * 12))} WHERE id = 1"
    statement, keys = analyze(text, "postgres", "numeric_dollar")

    assert (text, (), None) == (statement.text, keys, MARKER.search(statement.text))
