"""Log shipping in the simulated world: a sample of ordinary seeds for every test run. To run more: quorate sim --engine logship."""

import pytest

from quorate.protocols.logship.messages import Ship
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.case import Case, SystemUnderTest
from quorate.testkit.engine_simulator.engines.logship_view import LOGSHIP, MESSAGES
from quorate.testkit.engine_simulator.faults.nemesis import MANUAL_PROMOTION, MANUAL_PROMOTION_FIRST_NUMBER
from quorate.testkit.engine_simulator.faults.shapes import isolate
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.schedule import SECOND


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 40), marks=pytest.mark.full)], ids=["few", "many"])
def test_log_shipping_keeps_its_weaker_invariants_on_ordinary_seeds(seeds: range) -> None:
    broken = [result for result in (Campaign(LOGSHIP, seed).run(2_500) for seed in seeds) if result.violation is not None]

    assert [] == [(result.seed, str(result.violation)) for result in broken]


@pytest.mark.full
def test_the_sample_reaches_every_branch_of_the_engine() -> None:
    seen: dict[str, int] = {}
    for seed in range(60):
        for name, count in Campaign(LOGSHIP, seed).run(4_000, liveness=False).sometimes.items():
            seen[name] = seen.get(name, 0) + count
    branches = (
        "became_primary promoted_by_hand follows stepped_down errant_truncated started_over semisync_off semisync_on ship_lost "
        "snapshot_transfer snapshot_installed compacted configuration_appended configuration_committed transfer_started retired"
    )

    assert [] == [name for name in [*branches.split(), "rolled back", "history rewritten"] if not seen.get(name)]


def test_a_seed_decides_what_the_operator_does_and_a_shrinker_may_leave_it_out() -> None:
    first, again = (Campaign(LOGSHIP, 3).run(3_000) for _ in range(2))
    by_hand = [strike.number for strike in first.injected_faults if strike.fault == MANUAL_PROMOTION]
    kept = frozenset(strike.number for strike in first.injected_faults if strike.fault != MANUAL_PROMOTION)
    without = SystemUnderTest(LOGSHIP).run(Case(3, steps=3_000, only=kept))

    assert (first.fingerprint, first.injected_faults) == (again.fingerprint, again.injected_faults)
    assert by_hand
    assert all(number >= MANUAL_PROMOTION_FIRST_NUMBER for number in by_hand)
    assert MANUAL_PROMOTION not in [strike.fault for strike in without.injected_faults]


def test_the_operator_prefers_a_replica_with_data_to_one_with_the_newest_generation() -> None:
    """Steps: 1. n3 follows n1. 2. n2 hears of a generation that nobody else knows, and holds nothing. 3. n1 is gone permanently."""
    campaign = Campaign(LOGSHIP, 1, settings=Settings())
    world = campaign.world
    n1, n2, n3 = world.nodes.values()
    world.network.cut(isolate(["n1", "n2", "n3"], "n2"))
    for node in (n1, n2, n3):
        world.start(node)
        world.run_clock(node)
    while not n3.written.last:
        world.step()
    n2.notify(lambda core: core.receive("n1", Ship(5001, 5, 5001, 0, 1, b"")))
    assert (0, 5001) == (n2.written.last, n2.term)
    world.crash(n1)
    world.network.heal(isolate(["n1", "n2", "n3"], "n2"))
    assert campaign.nemesis.keep_primary(["n2", "n3"])
    limit = world.schedule.now + 10 * SECOND
    while not n3.leads and world.schedule.now < limit:
        world.step()

    assert n3.leads


def test_faults_can_target_every_message_type() -> None:
    assert {"Ship", "Shipped", "Mismatch", "StartOver", "TakeOver"} <= set(MESSAGES)
    assert "Tenure" not in MESSAGES
