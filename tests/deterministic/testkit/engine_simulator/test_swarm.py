"""Seeds produce every profile, no impossible settings, and no lease reads where clocks may jump."""

from quorate.protocols.raft import RaftOptions
from quorate.testkit.engine_simulator import swarm
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.swarm import PROFILES
from quorate.testkit.fault_names import ENGINE_FAULTS

WORLDS = [swarm(seed) for seed in range(400)]


def test_every_profile_is_chosen_by_some_seed_and_favours_its_faults() -> None:
    for name, favoured in PROFILES.items():
        worlds = [world for world in WORLDS if world.profile == name]
        often = [
            sum(weight for world in worlds for fault, weight in zip(ENGINE_FAULTS, world.weights) if fault == one) for one in ENGINE_FAULTS
        ]

        assert len(worlds) > len(WORLDS) // len(PROFILES) // 2
        assert favoured <= set(ENGINE_FAULTS)
        assert favoured == {fault for fault, weight in zip(ENGINE_FAULTS, often) if weight >= 4 * len(worlds)} & favoured
        assert all(weight < 4 * len(worlds) for fault, weight in zip(ENGINE_FAULTS, often) if favoured and fault not in favoured)


def test_every_fault_is_absent_from_some_worlds_and_present_in_others() -> None:
    for at, fault in enumerate(ENGINE_FAULTS):
        assert {True, False} == {world.weights[at] > 0 for world in WORLDS}, fault


def test_lease_reads_are_disabled_where_clocks_may_jump() -> None:
    jumping = [world for world in WORLDS if world.clocks_jump]

    assert jumping
    assert {0} == {world.lease_ppm for world in jumping}


def test_raft_is_run_with_consistent_options() -> None:
    """RaftOptions refuses inconsistent options. Both election speeds must occur."""
    tried = [RAFT.options(world) for world in WORLDS]

    assert {10, 20} == {options.election_ticks for options in tried if isinstance(options, RaftOptions)}
