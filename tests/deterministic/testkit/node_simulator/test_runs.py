"""End to end: the whole runtime under seeded faults gives histories that the checkers accept; without a safeguard it does not.

Except for `power_cut_before_the_sync`, every run draws its faults from a seed. A failing one prints the command that replays it.
"""

from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from math import inf
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from quorate.cluster.client.client import Client
from quorate.cluster.config.settings import EngineName, NodeConfig
from quorate.cluster.kv_api.commands import Text
from quorate.cluster.kv_api.results import PutResult
from quorate.cluster.node.engines import make_core, options_of
from quorate.cluster.node.environment import MakeCore
from quorate.cluster.replicated_log import Consistency
from quorate.errors import Uncertain
from quorate.protocols.core import Configuration, Core, Recovered
from quorate.protocols.raft import Raft, Rules
from quorate.protocols.shared.sessions import Sessions, plain
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.history import History
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.testkit.engine_simulator.ablations.raft import AcksBeforeSync, CountsItselfBeforeSync
from quorate.testkit.engine_simulator.ablations.row import with_rules as engine_without
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.fault_names import NODE_FAULTS
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.run import Result, run
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings, swarm
from quorate.testkit.node_simulator.workload import MODEL, ClientBehavior
from tests.support.seeds import first_in_gate

SEEDS = 2
SEEDS_OF_CAMPAIGN = 17
"""With --all, this many seeds reach every fault and every branch of recovery."""
CAMPAIGN_TIMEOUT_S = 600
"""The first test that uses `results` runs all those seeds, which takes minutes on a slow machine."""
SEEDS_OF_OTHERS = first_in_gate([2, 0, 1])
"""The seeds for each engine except Raft, on which the runtime itself is tested."""
ABLATED_SEEDS_MAX = 25
"""About one run in four breaks without a safeguard, so this many runs miss it once in a thousand times."""


def verdict_of(history: History) -> Verdict:
    """Checks without a time limit, because a busy machine must not change the verdict."""
    return check(history, MODEL, Budget(seconds=inf))


def power_cuts() -> RunSettings:
    """Slow disks and repeated power failures of all nodes, which lose any write that was acknowledged before its sync."""
    return RunSettings(
        fsync_ns=20 * MILLISECOND,
        workers=4,
        keys=2,
        value_bytes=2_000,
        think_ns=5 * MILLISECOND,
        read_share=0.3,
        faults_ns=6 * SECOND,
        fault_ns=400 * MILLISECOND,
        weights={"kill all": 3, "kill soon": 3, "isolate leader": 1},
        repair_ns=150 * MILLISECOND,
    )


def lost_leaders() -> RunSettings:
    """Leaders fail in the middle of requests, so that many outcomes are uncertain."""
    return RunSettings(
        keys=1,
        think_ns=10 * MILLISECOND,
        timeout_ms=500,
        read_share=0.5,
        faults_ns=4 * SECOND,
        fault_ns=300 * MILLISECOND,
        weights={"kill": 3, "isolate leader": 3, "transfer": 2},
        repair_ns=150 * MILLISECOND,
    )


def lost_responses() -> RunSettings:
    """Nodes crash while batches are in flight, and the clients wait long enough to retry the writes."""
    return replace(lost_leaders(), burst=3, timeout_ms=2_000, faults_ns=2 * SECOND, read_share=0.2, weights={"kill": 3, "kill all": 2})


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> list[Result]:
    return [run(seed, check=verdict_of) for seed in range(SEEDS_OF_CAMPAIGN if request.config.getoption("--all") else SEEDS)]


@pytest.mark.timeout(CAMPAIGN_TIMEOUT_S)
def test_histories_of_the_runtime_are_accepted(results: list[Result]) -> None:
    assert [] == [(result.violation, result.replay) for result in results if result.violation]
    assert {Validity.VALID} == {result.verdict.answer for result in results if result.verdict is not None}


@pytest.mark.full
@pytest.mark.timeout(CAMPAIGN_TIMEOUT_S)
def test_the_runs_cover_all_faults_and_recovery_paths(results: list[Result]) -> None:
    """The seeds together must reach every fault, every branch of recovery, and uncertain outcomes."""
    faults, events, operations = Counter[str](), Counter[str](), Counter[str]()
    for result in results:
        faults.update(result.faults)
        events.update(result.events)
        operations.update(result.operations)

    assert set(NODE_FAULTS) - {"ring"} <= set(faults), "all but the one that needs five nodes"
    for event in (
        "became leader",
        "stepped down",
        "quorum lost",
        "truncated",
        "snapshot taken",
        "compacted",
        "snapshot installed",
        "snapshot restored",
        "replica stopped",
        "transfer done",
        "transfer failed",
    ):
        assert events[event], event
    for operation in (
        "get ok",
        "get fail",
        "put ok",
        "put info",
        "put fail",
        "delete ok",
        "cas ok",
        "txn ok",
        "range ok",
        "lease ok",
        "snapshot ok",
    ):
        assert operations[operation], operation
    assert sum(result.lives for result in results) > 2 * sum(result.settings.nodes for result in results)


@pytest.mark.exhaustive(keep=8)
@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", SEEDS_OF_OTHERS)
@pytest.mark.parametrize("engine", first_in_gate([engine for engine in CONSENSUS if engine != "raft"], 2))
def test_the_runtime_keeps_its_guarantees_on_every_engine(engine: EngineName, seed: int) -> None:
    result = run(seed, swarm(seed, engine), check=verdict_of)

    assert "" == result.violation, result.replay
    assert result.verdict is not None and Validity.VALID is result.verdict.answer
    assert f"--engine {engine} " in result.replay


@pytest.mark.full
def test_the_intact_runtime_passes_with_the_ablation_settings() -> None:
    """Without this control, the rejections below would prove nothing."""
    cut = [run(seed, power_cuts(), check=verdict_of) for seed in range(2)]
    led = run(0, lost_leaders(), check=verdict_of)

    assert [""] * 3 == [result.violation for result in (*cut, led)]


@pytest.mark.full
def test_the_real_log_recovers_from_a_write_that_a_power_cut_has_torn() -> None:
    """Which seed tears a write changes with every timer of a node, so the test searches for one."""
    for seed in range(20):
        result = run(seed, power_cuts(), check=verdict_of)
        assert "" == result.violation, result.replay
        if any("torn tail truncated" in event for event in result.events):
            return
    pytest.fail("no seed has torn a write")


class UnsafeRetryingClient(Client):
    """A client that retries uncertain puts without a session, which is unsafe."""

    def __init__(self, client: Client) -> None:
        self.__dict__ = client.__dict__

    async def put(self, key: Text, value: Text, **options: Any) -> PutResult:
        for _ in range(20):
            with suppress(Uncertain):
                return await super().put(key, value, **options)
        raise Uncertain("never answered")


def without(rules: type[Rules]) -> MakeCore:
    """Raft without one rule, in the real runtime."""
    factory = engine_without(RAFT, Raft, rules()).factory

    def make(config: NodeConfig, initial: Configuration, rng: Random, incarnation: int, recovered: Recovered) -> Core:
        options = options_of(config)
        return factory(config.node, initial, options, rng, incarnation, recovered.promise, recovered.snapshot, recovered.entries)

    return make


def rejected(one_run: Callable[[int], Result], first: int = 0) -> bool:
    """Returns whether some seed's history is rejected. The search starts at `first`, a seed that was known to be rejected."""
    for seed in range(first, first + ABLATED_SEEDS_MAX):
        verdict = one_run(seed).verdict
        if verdict is not None and verdict.answer is Validity.INVALID:
            return True
    return False


def power_cut_before_the_sync(core: MakeCore, slow_role: str) -> Validity:
    """A write reaches the leader and one follower, of which only one syncs it. After a power cut, the other two nodes serve a read."""
    with SimulatedCluster(0, RunSettings(), core=core) as cluster:
        recorder = Recorder(now_ns=lambda: cluster.loop.now_ns, model=MODEL)
        client, process = cluster.client("c1")
        recorded = RecordedClient(client, recorder)

        def finish(request: Coroutine[object, object, object]) -> None:
            task = process.spawn(request)
            assert cluster.run_until(task.done, 60 * SECOND)
            task.result()

        cluster.start()
        finish(recorded.put("k", "old", timeout=30))
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        leader, follower, absent = sorted(cluster.hosts.values(), key=lambda host: host.name != cluster.leader())
        slow = leader if slow_role == "leader" else follower
        absent.crash(power_loss=True)
        with patch.object(slow._steps, "_latency", lambda: 60 * SECOND), suppress(Uncertain):
            finish(recorded.put("k", "new", timeout=0.2))
        with patch.object(slow._steps, "interrupt"):  # Otherwise, the pending write reaches the disk in some runs.
            leader.crash(power_loss=True)
            follower.crash(power_loss=True)
        slow.start()
        absent.start()
        finish(recorded.get("k", timeout=30))
        return verdict_of(recorder.history()).answer


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("rules", "slow_role"), [(AcksBeforeSync, "follower"), (CountsItselfBeforeSync, "leader")])
def test_an_acknowledgement_before_the_sync_is_found_in_the_history(rules: type[Rules], slow_role: str) -> None:
    assert Validity.VALID is power_cut_before_the_sync(make_core, slow_role)
    assert Validity.INVALID is power_cut_before_the_sync(without(rules), slow_role)


@pytest.mark.full
def test_random_power_cuts_also_find_an_acknowledgement_before_the_sync() -> None:
    assert rejected(lambda seed: run(seed, power_cuts(), check=verdict_of, core=without(AcksBeforeSync)), first=7)


def test_batched_writes_are_applied_once_although_leaders_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    apply_batch, sizes = Sessions.apply_batch, Counter[int]()
    monkeypatch.setattr(Sessions, "apply_batch", lambda *args: sizes.update([len(args[5])]) or apply_batch(*args))

    result = run(5, lost_responses(), check=verdict_of)

    assert "" == result.violation, result.replay
    assert result.verdict is not None and Validity.VALID is result.verdict.answer
    assert sizes[2] and sizes[3]


@pytest.mark.full
def test_a_batch_whose_results_are_not_stored_is_found_in_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that is retried after its batch was committed is then applied twice."""

    def apply_without_session(machine, entry, id, first_sequence, low_water, commands, apply_at_once):
        return [machine.apply(replace(entry, data=plain(command))) for command in commands]

    monkeypatch.setattr(Sessions, "apply_batch", apply_without_session)

    assert rejected(lambda seed: run(seed, lost_responses(), check=verdict_of), first=8)


@pytest.mark.full
def test_a_read_without_a_barrier_is_found_in_the_history() -> None:
    assert rejected(lambda seed: run(seed, lost_leaders(), check=verdict_of, behavior=ClientBehavior(consistency=Consistency.LOCAL)))


@pytest.mark.full
def test_a_write_retried_without_a_session_is_found_in_the_history() -> None:
    assert rejected(
        lambda seed: run(seed, lost_leaders(), check=verdict_of, behavior=ClientBehavior(client=UnsafeRetryingClient, exactly_once=False))
    )


def test_a_single_node_cluster_works() -> None:
    settings = RunSettings(nodes=1, fault_ns=300 * MILLISECOND, weights={"kill": 1, "kill soon": 1, "pause": 1}, faults_ns=5 * SECOND)

    assert "" == run(3, settings, check=verdict_of).violation


def test_a_weight_may_name_its_fault_by_an_alias() -> None:
    result = run(
        1, RunSettings(nodes=1, clients=1, faults_ns=200 * MILLISECOND, fault_ns=50 * MILLISECOND, weights={"slow_disk": 1, "drift": 1})
    )

    assert {"slow-disk", "clock drift"} == set(result.faults)
