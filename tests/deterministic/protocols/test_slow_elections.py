"""A cluster that can commit can elect, however slow its disks and links are, and the backoff costs a fast cluster nothing."""

from dataclasses import replace

import pytest

from quorate.protocols.shared import election_timer
from quorate.protocols.shared.rules import LeaseRules
from quorate.protocols.zab import election
from quorate.testkit.engine_simulator.campaign import SLOW_PROGRESS, Campaign
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.engines.view import ELECTION_TICKS
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies
from quorate.testkit.engine_simulator.swarm import SLOWNESSES, TICK_NS, Settings, Slowness
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.node_simulator.settings import CONSENSUS
from tests.support.seeds import first_in_gate

TIMEOUT_NS = ELECTION_TICKS * TICK_NS
IN_THE_GATE = (Slowness(disks=5), Slowness(links=2.5))


def violation(engine: str, slowness: Slowness, nodes: int = 3):
    settings = Settings(nodes=nodes, clients=1, think_ns=100 * MILLISECOND, slowness=slowness)
    return Campaign(load(engine), 1, settings=settings).run(300).violation


def remove_the_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaseRules, "backs_off", lambda _: False)
    monkeypatch.setattr(election, "BACKOFF_TIMEOUTS_MAX", 1)


def booted(engine: str, *, closes: bool = True) -> Harness:
    harness = Harness(load(engine), load(engine).options(Settings()), lambda _: 1, 1, latencies=Latencies(closes=closes))
    harness.boot()
    return harness


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("nodes", first_in_gate((3, 2, 5)))
@pytest.mark.parametrize(
    "slowness", [pytest.param(each, marks=() if each in IN_THE_GATE else pytest.mark.full) for each in SLOWNESSES], ids=repr
)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_uniformly_slow_cluster_replaces_its_leader(engine: str, slowness: Slowness, nodes: int) -> None:
    assert None is violation(engine, slowness, nodes)


@pytest.mark.parametrize("slowness", first_in_gate(IN_THE_GATE), ids=repr)
@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_without_the_backoff_it_does_not(engine: str, slowness: Slowness, monkeypatch: pytest.MonkeyPatch) -> None:
    remove_the_backoff(monkeypatch)
    assert SLOW_PROGRESS in str(violation(engine, slowness))


@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_candidate_with_a_fast_disk_learns_to_wait_for_slow_voters(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    harness = booted(engine)
    monkeypatch.setattr(election_timer, "SYNCS_PER_ELECTION", 0)  # No node can judge the other disks by its own.
    harness.latencies = replace(harness.latencies, fsync_ns=2 * TIMEOUT_NS)
    harness.crash(harness.leader())
    assert harness.write_one(retry_ns=TIMEOUT_NS).done


@pytest.mark.parametrize("closes", first_in_gate((False, True)))
@pytest.mark.parametrize("engine", CONSENSUS)
def test_the_backoff_delays_no_election_after_a_crash_or_a_partition(engine: str, closes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def times_of_recovery() -> tuple[int, int]:
        harness = booted(engine, closes=closes)
        harness.network.cut([(one, other) for one in harness.nodes for other in harness.nodes if one != other])
        harness.advance(15 * TIMEOUT_NS)
        harness.network.heal()
        healed = harness.write_one()
        harness.advance(TIMEOUT_NS)
        harness.crash(harness.leader())
        return healed.ended_ns, harness.write_one().ended_ns

    with_backoff = times_of_recovery()
    remove_the_backoff(monkeypatch)
    assert times_of_recovery() == with_backoff


@pytest.mark.parametrize("seed", first_in_gate((3, 9, 16)))
@pytest.mark.parametrize("engine", first_in_gate(("raft", "kraft")))
def test_slow_candidates_that_split_the_votes_do_not_stay_in_step(engine: str, seed: int) -> None:
    """Each candidate is refused before its timeout, so the backoff after timeouts does not separate them."""
    settings = Settings(nodes=5, clients=1, slowness=Slowness(5, 5), variant=seed * 7919)
    assert None is Campaign(load(engine), seed, settings=settings).run(300).violation
