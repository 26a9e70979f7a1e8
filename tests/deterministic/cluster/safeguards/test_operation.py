"""Each rule of backups, restoring, addresses, low disks, discovery, upgrades and the keys of gossip has a seed that fails without it, and
passes with it."""

import pytest

from quorate.testkit.node_simulator.settings import CONSENSUS
from tests.deterministic.cluster.safeguards.address_campaign import only_members_come_back
from tests.deterministic.cluster.safeguards.backup_campaigns import merging_takes_the_furthest
from tests.deterministic.cluster.safeguards.operation_ablations import ABLATIONS
from tests.deterministic.cluster.safeguards.restore_campaigns import (
    numbers_are_new_after_every_restore,
    only_one_backup_forms,
)
from tests.deterministic.cluster.safeguards.upgrade_campaign import nothing_new_before_finish
from tests.support.cluster.safeguards.campaign import case_of, rows_of, seeds_of

ROWS = rows_of(ABLATIONS)
PATCHING = (merging_takes_the_furthest, only_members_come_back)
"""The campaigns that patch the compiled classes of the peer network."""


@pytest.mark.full
@pytest.mark.parametrize("name", [case_of(name, ablation, is_campaign_patching=run in PATCHING) for name, (run, ablation) in ROWS.items()])
def test_a_seed_fails_without_the_rule(name):
    run, ablation = ROWS[name]
    ablation.expect_violation(run)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("run", "seed"), seeds_of(ABLATIONS))
def test_the_same_seed_passes_with_all_rules(run, seed):
    run(seed)


@pytest.mark.full
@pytest.mark.parametrize("engine", [engine for engine in CONSENSUS if engine != "raft"])
def test_numbers_are_new_after_every_restore_on_the_other_engines(engine):
    numbers_are_new_after_every_restore(0, engine)


def test_a_connection_that_a_member_left_open_at_a_loss_of_power_does_not_let_the_upgrade_finish():
    nothing_new_before_finish(4)


def test_a_backup_waits_while_a_group_elects_its_leader():
    only_one_backup_forms(5)
