"""Generated programs: long campaigns in the simulator, and each API on each real database server."""

import pytest

from tests.support.databases import KINDS, mariadb, postgresql
from tests.support.seeds import campaign_seeds
from tests.support.transactions.programs.real.runner import real_campaign
from tests.support.transactions.programs.simulated.runner import simulated_campaign
from tests.support.transactions.programs.syntax import Api

__all__ = ["mariadb", "postgresql"]

SIMULATED_COUNT, REAL_COUNT = 1500, 120


@pytest.mark.parametrize("first", campaign_seeds(range(0, 8 * SIMULATED_COUNT, SIMULATED_COUNT), first_count=1))
def test_simulated_programs_agree_with_their_outcomes(first: int) -> None:
    with simulated_campaign() as campaign:
        campaign.require_no_violation(range(first, first + SIMULATED_COUNT))


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize("first", campaign_seeds(range(0, 3 * REAL_COUNT, REAL_COUNT), first_count=1))
@pytest.mark.parametrize("api", Api)
@pytest.mark.parametrize("kind", KINDS)
def test_real_programs_agree_with_their_outcomes(request: pytest.FixtureRequest, kind: str, api: Api, first: int) -> None:
    with real_campaign(request.getfixturevalue(kind), api) as campaign:
        campaign.require_no_violation(range(first, first + REAL_COUNT))
