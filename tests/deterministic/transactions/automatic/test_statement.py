"""What is made of a statement, without a database."""

import pytest

from quorate.cluster.wire.errors import BadRequest
from quorate.transactions.automatic.statement import analyse


def test_is_distinct_from_is_no_clause() -> None:
    statement = analyse("UPDATE item SET n = 1 WHERE name IS DISTINCT FROM 'x'", "postgres")

    assert "WHERE name IS DISTINCT FROM 'x'" == statement.part("WHERE").text


@pytest.mark.parametrize(
    ("dialect", "text", "why"),
    [
        ("postgres", "SET LOCAL search_path = tenant", "which tables are meant"),
        ("postgres", "SELECT set_config('search_path', 'tenant', true)", "which tables are meant"),
        ("mysql", "UPDATE item SET n = 1 /*! , name = 'x' */", "exclamation mark"),
    ],
)
def test_what_changes_the_meaning_of_others_or_hides_is_refused(dialect: str, text: str, why: str) -> None:
    with pytest.raises(BadRequest, match=why):
        analyse(text, dialect)
