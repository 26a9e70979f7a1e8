"""Both simulators inject each of their faults into sleeping groups, and notice a replica that fails to wake."""

from dataclasses import replace

import pytest

from quorate.protocols.shared.sleeping import SleepReports
from quorate.testkit.engine_simulator.campaign import Campaign
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.swarm import Settings, swarm
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.fault_names import ENGINE_FAULTS, NODE_FAULTS
from quorate.testkit.node_simulator.run import run
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings

SEEDS_MAX = 20
"""The number of seeds within which a fault must have met a sleeping group."""


def on_every_engine(faults):
    """Pairs each fault with one engine, and with the others in an exhaustive run."""
    return [
        pytest.param(fault, engine, marks=pytest.mark.exhaustive if (row - column) % len(CONSENSUS) else pytest.mark.full if row else ())
        for row, fault in enumerate(faults)
        for column, engine in enumerate(CONSENSUS)
    ]


@pytest.mark.parametrize(("fault", "engine"), on_every_engine(ENGINE_FAULTS))
def test_a_sleeping_engine_survives_the_fault(fault, engine):
    enabled = {fault, {"promote": "learner", "heal": "isolate"}.get(fault)}
    weights = tuple(int(each in enabled) for each in ENGINE_FAULTS)
    for seed in range(SEEDS_MAX):
        settings = Settings(nodes=3 + 2 * (seed % 2), sleeps=True, fault_ns=SECOND, weights=weights, lease_ppm=0, clients=1)
        result = Campaign(load(engine), seed, settings=settings).run(4_000)
        assert result.violation is None, seed
        if f"asleep: {fault}" in result.sometimes and "leader woke" in result.sometimes:
            return
    pytest.fail("the fault never met a sleeping group")


@pytest.mark.parametrize(("fault", "engine"), on_every_engine(NODE_FAULTS))
def test_sleeping_nodes_survive_the_fault(fault, engine):
    settings = RunSettings(engine, clients=1, workers=1, timer_rests=True, break_ns=4 * SECOND, fault_ns=SECOND, weights={fault: 3})
    if fault == "damage-snapshot":
        settings.weights["snapshot"] = 2
    for seed in range(SEEDS_MAX):
        result = run(seed, replace(settings, nodes=3 + 2 * (seed % 2)))
        assert "" == result.violation, seed
        if fault in result.faults_while_asleep:
            return
    pytest.fail("the fault never met a sleeping group")


@pytest.mark.full
def test_followers_that_sleep_through_the_silence_of_their_leader_are_noticed(monkeypatch):
    monkeypatch.setattr(SleepReports, "forget", lambda self, peer: None)
    results = (Campaign(load("raft"), seed, settings=replace(swarm(seed), sleeps=True, read_ppm=0)).run(2_000) for seed in range(100))

    assert "liveness" == next(result.phase for result in results if result.violation)
