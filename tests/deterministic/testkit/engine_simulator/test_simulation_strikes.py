"""Each numbered strike has its own random generator, so that any can be omitted. Their coverage is counted."""

import pytest

from quorate.protocols.core import Effects
from quorate.testkit.engine_simulator import Campaign, Result, swarm
from quorate.testkit.engine_simulator.campaign import LIVENESS, PROGRESS, SAFETY
from quorate.testkit.engine_simulator.coverage import PHASES, ROLES
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.faults.injection import Injection
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.workload import Operation
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.fault_names import ENGINE_FAULTS


def run(seed: int, omitted: frozenset[int] = frozenset(), steps: int = 4_000) -> Result:
    return Campaign(RAFT, seed, omitted=omitted).run(steps, liveness=False)


@pytest.mark.full
def test_omitting_one_strike_does_not_move_the_others() -> None:
    whole = {strike.number: (strike.at_ns, strike.fault) for strike in run(13).injected_faults}
    assert len(whole) >= 5
    for left_out in list(whole)[:5]:
        less = {strike.number: (strike.at_ns, strike.fault) for strike in run(13, frozenset({left_out})).injected_faults}
        common = whole.keys() & less.keys()

        assert left_out not in less
        assert len(common) >= 4
        assert {number: whole[number] for number in common} == {number: less[number] for number in common}


def test_with_all_strikes_left_out_nothing_happens() -> None:
    assert [] == run(13, frozenset(range(1_000))).injected_faults


def test_a_run_says_which_strikes_it_left_out() -> None:
    assert frozenset({3, 4}) == run(13, frozenset({3, 4}), steps=10).omitted


def test_the_choice_of_a_victim_does_not_depend_on_those_that_were_not_chosen() -> None:
    """If other nodes are removed, the same victim is still chosen, because it ranks first."""
    for number in range(30):
        campaign = Campaign(RAFT, 1, nodes=5)
        world = campaign.world
        for node in world.nodes.values():
            world.start(node)
        chosen = Injection(world, number).choose_node()
        assert chosen is not None
        for node in list(world.nodes.values()):
            if node is not chosen and node.number % 2:
                world.crash(node)

        assert chosen is Injection(world, number).choose_node()


def test_strikes_choose_different_victims() -> None:
    campaign = Campaign(RAFT, 1, nodes=5)
    first = {Injection(campaign.world, number).shuffled()[0] for number in range(40)}

    assert {"n1", "n2", "n3", "n4", "n5"} == first


@pytest.mark.full
def test_a_strike_reports_its_target() -> None:
    strikes = {strike.fault: strike for seed in range(30) for strike in run(seed, steps=1_500).injected_faults}

    assert "(" in strikes["kill"].hit
    assert ">" in strikes["partition"].hit
    assert "ppm" in strikes["clock drift"].hit


@pytest.mark.full
def test_coverage_names_fault_role_and_phase() -> None:
    seen: set[tuple[str, str, str]] = set()
    for seed in range(20):
        seen |= run(seed).coverage.keys()

    assert [] == [place for place in seen if place[0] not in ENGINE_FAULTS or place[1] not in ROLES or place[2] not in PHASES]
    assert set(ROLES) == {role for _, role, _ in seen}
    assert set(PHASES) == {phase for _, _, phase in seen}


@pytest.mark.full
def test_a_safety_violation_recurs_when_the_run_is_truncated_at_its_step() -> None:
    class FailingNode(Node):
        def execute(self, effects: Effects) -> None:
            if self.host.checker.committed_log.end > 10:
                raise Violation("planted", "more than ten entries are committed")
            super().execute(effects)

    def trip(steps: int) -> Result:
        return Campaign(RAFT, 5, node_class=FailingNode).run(steps, liveness=False)

    whole = trip(20_000)
    assert whole.violation is not None
    assert (SAFETY, whole.events) == (whole.phase, whole.steps)
    cut, shorter = trip(whole.events), trip(whole.events - 1)

    assert (whole.fingerprint, whole.events) == (cut.fingerprint, cut.events)
    assert cut.violation is not None
    assert shorter.violation is None


def test_a_violation_of_a_later_phase_names_the_phase() -> None:
    class UnresponsiveNode(Node):
        def request(self, operation: Operation) -> None: ...

    result = Campaign(RAFT, 2, node_class=UnresponsiveNode).run(200)

    assert result.violation is not None
    assert (PROGRESS, LIVENESS, 200) == (result.violation.invariant, result.phase, result.steps)


@pytest.mark.parametrize("clients", [1, 2])
def test_a_world_may_have_fewer_clients_and_nodes_than_its_seed_says(clients: int) -> None:
    settings = swarm(9, 2)
    settings.clients = clients
    result = Campaign(RAFT, 9, settings=settings).run(500)

    assert (2, clients) == (result.settings.nodes, result.settings.clients)
