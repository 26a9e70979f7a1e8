"""Distributed rate limits hold while processes, nodes and links fail."""

import asyncio
import importlib
import sys
from bisect import bisect_left
from collections import Counter
from random import Random

import pytest

from quorate import Client, DistributedRateLimiter, LimiterDisconnected, LimiterReconnected, QuorateError
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.loop import Process
from quorate.testkit.node_simulator.settings import QUIET, RunSettings
from tests.deterministic.primitives.failing_processes import FailingProcesses
from tests.support.paths import ROOT
from tests.support.seeds import campaign_seeds

sys.path.insert(0, str(ROOT / "scripts" / "primitives"))
limits = importlib.import_module("limits")

COUNT = 20
PROCESSES = 3


class World(FailingProcesses):
    """Processes that use a strict limit in bursts. Requests that they admit without the cluster are counted separately."""

    def __init__(self, cluster: SimulatedCluster, seed: int) -> None:
        self.used_ns: list[int] = []
        self.used_alone_ns: list[int] = []
        super().__init__(cluster, Random(f"{seed}/limits"), PROCESSES)

    def begin(self, client: Client, process: Process) -> None:
        process.spawn(self.use(DistributedRateLimiter("x", rate=f"{COUNT}/s", on=client, mode="strict", timeout=0.5)))

    async def use(self, limiter: DistributedRateLimiter) -> None:
        while True:
            for _ in range(self.rng.randrange(COUNT)):
                if (await limiter.take()).allowed:
                    (self.used_alone_ns if limiter._is_disconnected else self.used_ns).append(self.cluster.loop.now_ns)
            await asyncio.sleep(self.rng.choice((0, 0.01, 0.1, 0.5)))


def most_in_a_second(times_ns: list[int]) -> int:
    return max(bisect_left(times_ns, begin + SECOND) - first for first, begin in enumerate(times_ns))


def run(seed: int, faults: int) -> World:
    with quiet_cluster(seed) as cluster:
        world = World(cluster, seed)
        cluster.run_for(SECOND)
        for _ in range(faults):
            world.disturb()
            cluster.run_for(world.rng.choice((100, 500, 2_000)) * MILLISECOND)
        return world


def test_a_strict_limit_is_never_exceeded_whatever_fails() -> None:
    world = run(1, faults=25)

    assert COUNT == most_in_a_second(world.used_ns)
    assert len(world.used_ns) > 100
    assert world.used_alone_ns


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("mode", ["owner", "quota"])
def test_each_mode_keeps_its_guarantee_while_the_leader_dies(mode: str) -> None:
    found = limits.measure(mode, kills=True, kill_count=1)

    assert found.most <= found.promised + (limits.RATE if mode == "owner" else 0)
    assert found.per_s > 0.9 * limits.RATE


@pytest.mark.full
@pytest.mark.parametrize("mode", ["quota", "strict"])
def test_any_number_of_callers_may_request_permits_concurrently(mode: str) -> None:
    """A refusal is not mistaken for an outage, and no permit is used twice."""
    with quiet_cluster(1) as cluster:
        times_ns: list[int] = []
        limiters = []

        async def take(limiter: DistributedRateLimiter, cost: int) -> None:
            if (await limiter.take(cost=cost)).allowed:
                times_ns.extend([cluster.loop.now_ns] * cost)

        clients = [cluster.client(f"p{number}") for number in range(3)]
        for client, _ in clients:
            limiters.append(DistributedRateLimiter("x", rate="200/s", on=client, mode=mode))
        for _ in range(12):
            for limiter, (_, process) in zip(limiters, clients):
                for number in range(300):
                    process.spawn(take(limiter, 1 + number % 4))
            cluster.run_for(300 * MILLISECOND)

        assert 180 <= most_in_a_second(times_ns) <= limiters[0].max_per_period
        assert not any(limiter._is_disconnected for limiter in limiters)


def test_keys_of_owner_mode_may_be_spread_over_the_leaders_of_groups() -> None:
    with quiet_cluster(1, RunSettings(groups=2)) as cluster:
        clients = [cluster.client(name) for name in ("p1", "p2")]
        limiters = [DistributedRateLimiter("x", rate="10/min", on=client, mode="owner", groups=["g1", "g2"]) for client, _ in clients]
        allowed: Counter[str] = Counter()

        async def take(limiter: DistributedRateLimiter) -> None:
            for key in "abcdef" * 10:
                decision = await limiter.take(key)
                allowed[key] += decision.allowed

        for limiter, (_, process) in zip(limiters, clients):
            process.spawn(take(limiter))
        cluster.run_for(5 * SECOND)

        assert dict.fromkeys("abcdef", 10) == allowed
        assert {"g1", "g2"} == {limiters[0]._hashing.node(key) for key in allowed}


@pytest.mark.exhaustive(keep=1)
@pytest.mark.full
@pytest.mark.parametrize("seed", campaign_seeds(range(100, 120)))
def test_a_strict_limit_is_never_exceeded_in_long_runs(seed: int) -> None:
    assert most_in_a_second(run(seed, faults=60).used_ns) <= COUNT


def test_a_disconnected_process_continues_with_its_share_and_reports_it() -> None:
    with quiet_cluster(1) as cluster:
        reported: list[object] = []
        allowed: list[bool] = []
        errors: list[QuorateError] = []
        (client, process), (other_client, other_process) = (cluster.client(name) for name in ("p1", "p2"))
        limiter, other = (DistributedRateLimiter("x", rate="20/min", on=each, mode="strict") for each in (client, other_client))
        without = DistributedRateLimiter("y", rate="20/min", on=client, mode="owner", fallback=False)

        async def listen() -> None:
            async for event in limiter.events():
                reported.append(event)

        async def use(limiter: DistributedRateLimiter, times: int) -> None:
            try:
                for _ in range(times):
                    allowed.append((await limiter.take()).allowed)
            except QuorateError as error:
                errors.append(error)

        process.spawn(listen())
        process.spawn(use(limiter, 1))
        other_process.spawn(use(other, 1))
        cluster.run_for(SECOND)
        assert [True, True] == allowed

        links = [("p1", host) for host in cluster.hosts] + [(host, "p1") for host in cluster.hosts]
        cluster.cut(links)
        process.spawn(use(limiter, 20))
        process.spawn(use(without, 1))
        cluster.run_for(5 * SECOND)
        cluster.set(links, QUIET)
        cluster.run_for(5 * SECOND)
        process.spawn(use(limiter, 1))
        cluster.run_for(SECOND)

    assert 2 + 10 + 1 == sum(allowed)
    assert ["no response within 1 s"] == [str(error) for error in errors]
    assert [LimiterDisconnected("no response within 1 s", 2), LimiterReconnected()] == reported
