"""ZAB in the simulated world: a sample of ordinary seeds for every test run. To run more: quorate sim --engine zab."""

import pytest

from quorate.protocols.core import Effects, Entry, Kind
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.engines.zab_view import MESSAGES, ZAB
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.invariants.zab import ZXID_ORDER, ZabInvariants


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 40), marks=pytest.mark.full)], ids=["few", "many"])
def test_zab_keeps_every_invariant_on_ordinary_seeds(seeds: range) -> None:
    broken = [result for result in (Campaign(ZAB, seed).run(2_500) for seed in seeds) if result.violation is not None]

    assert [] == [(result.seed, str(result.violation)) for result in broken]


@pytest.mark.full
def test_the_sample_reaches_every_branch_of_the_engine() -> None:
    seen: dict[str, int] = {}
    for seed in range(60):
        for name, count in Campaign(ZAB, seed).run(4_000, liveness=False).sometimes.items():
            seen[name] = seen.get(name, 0) + count
    branches = (
        "looking elected following epoch_proposed synchronizing became_leader up_to_date stepped_down truncated follower_silent "
        "snapshot_transfer snapshot_installed compacted configuration_appended configuration_committed transfer_started removed"
    )

    assert [] == [name for name in branches.split() if not seen.get(name)]


@pytest.mark.parametrize(("index", "epoch"), [(3, 1), (2, 2)], ids=["an earlier epoch", "the same zxid again"])
def test_zxids_grow_from_one_turn_to_the_next_too(index: int, epoch: int) -> None:
    world = Campaign(ZAB, 0).world
    node = world.nodes["n1"]
    node.start()
    assert node.core is not None
    invariants = ZabInvariants(world.nodes, world.checker.committed_log)

    def deliver(serial: int, *zxids: tuple[int, int]) -> None:
        committed = [Entry(index, epoch, 0, Kind.COMMAND, b"") for epoch, index in zxids]
        invariants.wrote(node, node.core, Effects(serial, committed=committed))

    deliver(1, (1, 1), (2, 2))
    with pytest.raises(Violation, match=ZXID_ORDER):
        deliver(2, (epoch, index))
    node.incarnation += 1
    deliver(3, (1, 1), (2, 2))


def test_faults_can_target_every_message_type() -> None:
    assert {"Notification", "Proposal", "NewLeader", "Ping", "ReadIndex"} <= set(MESSAGES)
    assert "Epochs" not in MESSAGES
