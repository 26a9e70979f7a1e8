"""AT mode behaves like a plain local transaction on generated schemas and statements, with each database and driver.

To replay a seed: python -m tests.support.transactions.at.differential DATABASE --seeds SEED
"""

import pytest

from tests.support.databases import mariadb, mysql, postgresql
from tests.support.transactions.at.differential.oracle import accepted_share, check, failures
from tests.support.transactions.at.differential.statements import generate_case
from tests.support.transactions.at.differential.twins import Twins, twins

__all__ = ["mariadb", "mysql", "postgresql", "twins"]

DATABASES = ["sqlite", "postgresql", "mariadb", "mysql"]
SEED_COUNT = 100
FIRST_SEEDS = [0, *(pytest.param(first, marks=pytest.mark.exhaustive) for first in range(SEED_COUNT, 500, SEED_COUNT))]


@pytest.mark.exhaustive(keep=2)
@pytest.mark.timeout(600)  # Every seed creates its own schemas, which takes seconds on a busy machine.
@pytest.mark.parametrize("first_seed", FIRST_SEEDS)
@pytest.mark.parametrize("twins", [*DATABASES, "postgresql-psycopg"], indirect=True)
async def test_generated_transactions_commit_and_roll_back_like_plain_ones(twins: Twins, first_seed: int) -> None:
    verdicts = [await check(twins, generate_case(twins.kind, first_seed + offset)) for offset in range(SEED_COUNT)]

    assert not failures(verdicts), failures(verdicts)
    assert accepted_share(verdicts) > 0.8, "refusing statements must not be a way to pass"


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize("twins", DATABASES, indirect=True)
async def test_generated_statements_are_deterministic_and_mostly_valid(twins: Twins) -> None:
    verdicts = [await check(twins, generate_case(twins.kind, seed), is_plain=True) for seed in range(30)]

    assert not failures(verdicts), failures(verdicts)
    assert sum(len(verdict.errors) for verdict in verdicts) < sum(len(verdict.case.steps) for verdict in verdicts) / 4
