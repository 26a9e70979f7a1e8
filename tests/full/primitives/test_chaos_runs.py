"""The workloads of locks, semaphores and queues pass on live clusters under faults."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorate.clock import BootClock
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.run import ChaosRun, RunOptions
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity
from tests.support.cluster.processes import running_cluster
from tests.support.primitives.workloads import BUDGET, USES, WORKLOADS
from tests.support.runs import CONCLUSIVE_S, require_passed, until_acknowledged

LOAD = Load(clients=12, rate=300, keys=4)


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("engine", ["raft", "zab", "kraft", "multipaxos", "fastpaxos"])
async def test_primitive_workloads_stay_correct_when_the_leader_is_killed(tmp_path: Path, engine: str) -> None:
    clock = BootClock()
    with running_cluster(tmp_path / "cluster", engine=engine) as cluster:
        addresses = {name: cluster.client_address(name) for name in cluster.names}
        recorders = [Recorder(now_ns=clock.now_ns, facts=kind.facts()) for kind in WORKLOADS]
        workloads = [kind(LOAD, addresses, recorder, clock, 1) for kind, recorder in zip(WORKLOADS, recorders, strict=True)]

        async def wait_for_progress() -> None:
            """Waits until all workloads have made progress."""
            goals = [workload.meter.acknowledged + USES for workload in workloads]
            for workload, goal in zip(workloads, goals, strict=True):
                await until_acknowledged(workload, goal)

        async with AsyncExitStack() as entered:
            for workload in workloads:
                await entered.enter_async_context(workload)
                workload.start()
            await wait_for_progress()
            leader = await asyncio.to_thread(cluster.wait_leader)
            await asyncio.to_thread(cluster.kill, leader)
            await wait_for_progress()
            await asyncio.to_thread(cluster.start, leader)
            await wait_for_progress()
            await asyncio.gather(*(workload.stop() for workload in workloads))
            await asyncio.gather(*(workload.read_back(name, 5) for workload in workloads for name in cluster.names))

    verdicts = [check(recorder.history(), kind.models[0], BUDGET) for kind, recorder in zip(WORKLOADS, recorders, strict=True)]
    assert [Validity.VALID] * len(WORKLOADS) == [verdict.answer for verdict in verdicts], verdicts


@pytest.mark.parametrize(("engine", "workload"), [("raft", "semaphores"), ("zab", "queues")])
async def test_a_chaos_run_checks_the_primitive_workloads(tmp_path: Path, engine: str, workload: str) -> None:
    found = scenario_files.find("leader-kill-loop")
    options = RunOptions(found, engine, 5, CONCLUSIVE_S, tmp_path, "leader-kill-loop", BUDGET, workload)
    made = await ChaosRun(options, ClusterUnderTest.of(found, engine, tmp_path / "cluster"), print).run()

    require_passed(made.verdict, made.reasons)
    assert [(workload.removesuffix("s"), Validity.VALID)] == [(check.model, check.answer) for check in made.checks]
    assert made.faults
