"""Random episodes on real networks pass, and each of their rules is broken if the safeguard behind it is removed."""

from dataclasses import replace
from math import inf
from typing import NamedTuple

import pytest

from quorate.cluster.client.connection import Connection
from quorate.cluster.client.relays import Relays
from quorate.cluster.client.renewals import Renewal
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.peers.delivery import Delivery
from quorate.primitives.backends import waiter
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.verdict import Budget
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.fault_names import NETWORK_FAULTS
from quorate.testkit.node_simulator.run import Result, run
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings, network_swarm
from quorate.testkit.node_simulator.workload import MODEL

SEEDS_MAX = 60
"""How far the search for a violation goes if a change has given the known seed another meaning."""
SETTINGS = RunSettings(
    packet_level=True,
    timing=TimingConfig(),
    timer_rests=True,
    episodes=1,
    clients=1,
    workers=1,
    large_count=2,
    think_ns=300 * MILLISECOND,
    timeout_ms=30_000,
)


class Ablation(NamedTuple):
    """Without the `removed` members, episodes with the `fault` find a violation of this `kind`, as seed `first` did."""

    fault: str
    removed: list[tuple[type, str, object]]
    kind: str
    first: int


ABLATIONS = {
    "heartbeats wait behind entries": Ablation("thin links", [(Delivery, "has_backlog", False)], "deposed", 8),
    "no node relays": Ablation("cut client", [(Relays, "reach", lambda *args, **options: None)], "request", 23),
    "renewals wait behind requests": Ablation(
        "thin links", [(Connection, "is_congested", False), (Renewal, "_next_connection", lambda self: None)], "lease lost", 31
    ),
}


def run_seed(seed: int, settings: RunSettings) -> Result:
    return run(seed, settings, check=lambda history: check(history, MODEL, Budget(seconds=inf)))


@pytest.mark.full
def test_a_seed_does_not_depend_on_the_host_that_runs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiter, "unix_ms", lambda: 1)  # The real time changes the bytes of a lock's description, but not their number.
    hashes = set()
    for name in ("a (pid 1)", "a-longer-name (pid 1234567)"):
        monkeypatch.setattr(waiter, "_host_and_pid", name.__str__)
        hashes.add(run_seed(8, replace(SETTINGS, clients=3)).trace_hash)
    assert len(hashes) == 1


@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.full if index else ()) for index, name in enumerate(ABLATIONS)])
def test_an_episode_finds_a_missing_safeguard_and_passes_with_it(name: str) -> None:
    fault, removed, kind, first = ABLATIONS[name]
    settings = replace(SETTINGS, weights={fault: 1})
    with pytest.MonkeyPatch.context() as patch:
        for owner, member, replacement in removed:
            patch.setattr(owner, member, replacement)
        seed = next((seed for seed in range(first, first + SEEDS_MAX) if run_seed(seed, settings).violation.startswith(kind)), None)

    assert seed is not None
    assert "" == run_seed(seed, settings).violation


@pytest.mark.full
@pytest.mark.timeout(600)
def test_network_seeds_pass_on_all_engines_and_reach_every_fault() -> None:
    results = [run_seed(seed, network_swarm(seed, CONSENSUS[seed % len(CONSENSUS)])) for seed in range(25)]

    assert [] == [(result.violation, result.replay) for result in results if result.violation]
    for has_episodes in (False, True):
        assert set(NETWORK_FAULTS) <= {fault for each in results if bool(each.settings.episodes) is has_episodes for fault in each.faults}


@pytest.mark.full
def test_a_network_seed_repeats_exactly() -> None:
    assert 1 == len({run(1, network_swarm(1)).trace_hash for _ in range(2)})


@pytest.mark.full
def test_a_write_that_only_the_leader_has_applied_at_the_end_is_no_disagreement(monkeypatch: pytest.MonkeyPatch) -> None:
    def begin_a_write(cluster, workload) -> None:
        client, process = cluster.client("late")
        process.spawn(client.put("late", ""))
        assert cluster.run_until(lambda: len(set(cluster.states().values())) > 1, 5_000 * MILLISECOND, MILLISECOND // 10)

    monkeypatch.setattr("quorate.testkit.node_simulator.run._final_reads", begin_a_write)

    assert "" == run(1, replace(SETTINGS, large_count=0)).violation
