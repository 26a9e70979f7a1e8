"""Each rule of passwords, limits, `observe` and the HTTP port has a seed that fails without it, and passes with it."""

import pytest

from tests.deterministic.cluster.safeguards.caller_ablations import ABLATIONS
from tests.deterministic.cluster.safeguards.http_campaign import HttpCampaign
from tests.deterministic.cluster.safeguards.limits_campaign import LimitsCampaign
from tests.deterministic.cluster.safeguards.observe_campaign import ObserveCampaign
from tests.deterministic.cluster.safeguards.password_campaign import PasswordCampaign
from tests.support.cluster.safeguards.campaign import rows_of, seeds_of

ROWS = rows_of(ABLATIONS)
SERVED_AND_REFUSED = {
    PasswordCampaign.run: ({"login", "security"}, {"login", "two users", "crowd"}),
    LimitsCampaign.run: ({"modest"}, {"connections", "requests", "sessions", "leases", "watches"}),
    ObserveCampaign.run: ({"get", "put", "watch", "snapshot"}, {"user list", "role allow"}),
    HttpCampaign.run: ({"GET /ready", "GET /metrics", "GET /transactions", "POST /transactions"}, {"POST /transactions", "to a form"}),
}


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # a violation ends the run, also while a node starts
@pytest.mark.parametrize("name", ROWS)
def test_a_seed_fails_without_the_rule(name):
    run, ablation = ROWS[name]
    ablation.expect_violation(run)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("run", "seed"), seeds_of(ABLATIONS))
def test_the_same_seed_passes_with_all_rules_and_both_serves_and_refuses(run, seed):
    outcome, (served, refused) = run(seed), SERVED_AND_REFUSED[run]

    assert (set(), set()) == (served - set(+outcome.served), refused - set(+outcome.refused))
