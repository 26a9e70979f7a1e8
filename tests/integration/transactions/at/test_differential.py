"""AT mode behaves like a plain local transaction on generated schemas and statements. The full suite runs more seeds.

To replay a seed: python -m tests.support.transactions.at.differential DATABASE --seeds SEED
"""

import pytest

from tests.support.transactions.at.differential.oracle import accepted_share, check, failures
from tests.support.transactions.at.differential.statements import generate_case
from tests.support.transactions.at.differential.twins import Twins, twins

__all__ = ["twins"]

SEEDS = range(3)
FOUND_FAULTS = {"sqlite": (20, 1438, 1917), "postgresql": (133, 199), "mariadb": (54, 302, 380)}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("twins", ["sqlite", "postgresql", "mariadb"], indirect=True)
async def test_generated_transactions_commit_and_roll_back_like_plain_ones(twins: Twins, pytestconfig: pytest.Config) -> None:
    seeds = (*SEEDS, *FOUND_FAULTS[twins.kind]) if pytestconfig.getoption("--all") else SEEDS
    verdicts = [await check(twins, generate_case(twins.kind, seed)) for seed in seeds]

    assert not failures(verdicts), failures(verdicts)
    assert accepted_share(verdicts) > 0.6, "refusing statements must not be a way to pass"
