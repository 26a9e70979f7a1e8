"""Each rule of certificates, of connection pacing and of a safe start has a seed that fails without it, and passes with it."""

import pytest

from tests.integration.cluster.safeguards.certificate_ablations import ABLATIONS
from tests.support.cluster.safeguards.campaign import rows_of, seeds_of

ROWS = rows_of(ABLATIONS)


@pytest.mark.full
@pytest.mark.parametrize("name", ROWS)
def test_a_seed_fails_without_the_rule(name):
    run, ablation = ROWS[name]
    ablation.expect_violation(run)


@pytest.mark.parametrize(("run", "seed"), seeds_of(ABLATIONS))
def test_the_same_seed_passes_with_all_rules(run, seed):
    run(seed)
