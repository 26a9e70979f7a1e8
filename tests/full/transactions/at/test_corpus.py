"""AT mode accepts the statements that applications ordinarily send, and commits and undoes them correctly.

To list the refused ones: python -m tests.support.transactions.at.differential DATABASE --corpus
"""

import pytest

from tests.support.databases import mariadb, mysql, postgresql
from tests.support.transactions.at.differential.corpus.reading import corpus
from tests.support.transactions.at.differential.oracle import accepted_share, check, failures
from tests.support.transactions.at.differential.twins import Twins, twins

__all__ = ["mariadb", "mysql", "postgresql", "twins"]

ACCEPTED_SHARE_MIN = {"postgresql": 0.95, "mariadb": 0.95}
"""The shares of the other databases are only reported."""


@pytest.mark.exhaustive(keep=2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("twins", ["sqlite", "postgresql", "mariadb", "mysql"], indirect=True)
async def test_ordinary_statements_are_accepted_and_undone(twins: Twins, capsys: pytest.CaptureFixture[str]) -> None:
    verdicts = [await check(twins, case) for case in corpus(twins.kind)]
    share = accepted_share(verdicts)
    with capsys.disabled():
        print(f"\nAT mode accepts {share:.1%} of the ordinary statements on {twins.kind}")

    assert not failures(verdicts), failures(verdicts)
    assert [] == [error for verdict in verdicts if not verdict.refusals for error in verdict.errors.values()], "the corpus is invalid"
    refused = [f"{verdict.case.steps[index]}: {reason}" for verdict in verdicts for index, reason in verdict.refusals.items()]
    assert share >= ACCEPTED_SHARE_MIN.get(twins.kind, 0), "\n".join(refused)
