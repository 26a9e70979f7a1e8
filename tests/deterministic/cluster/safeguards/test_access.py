"""Each rule of access control has a seed that fails without it, and passes with it."""

import pytest

from tests.deterministic.cluster.safeguards.access_ablations import ABLATIONS
from tests.deterministic.cluster.safeguards.access_campaign import RightsCampaign
from tests.support.cluster.safeguards.campaign import case_of

run = RightsCampaign.run
KINDS = {
    "login",
    "get",
    "range",
    "watch",
    "put",
    "delete",
    "txn",
    "swap",
    "tie",
    "revoke",
    "keep_alive",
    "touch",
    "opaque query",
    "snapshot",
}


@pytest.mark.full
@pytest.mark.parametrize("name", [case_of(*row) for row in ABLATIONS.items()])
def test_a_seed_fails_without_the_rule(name):
    ABLATIONS[name].expect_violation(run)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", sorted({ablation.seed for ablation in ABLATIONS.values()}))
def test_the_same_seed_passes_with_all_rules_and_both_serves_and_refuses(seed):
    outcome = run(seed)

    assert set() == KINDS - set(outcome.served & outcome.refused)


@pytest.mark.full
def test_a_seed_gives_the_same_run_each_time():
    assert run(0) == run(0)
