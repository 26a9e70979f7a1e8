"""Real nodes and clients of both builds work in one cluster."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from subprocess import PIPE

import pytest

from quorate import ChangeRefused, connect
from quorate.cluster.client.replicas import check_replicas
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.process import node_command
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import FAULTS_ON, SMALL_LOG, ClusterUnderTest
from quorate.testkit.chaos.run import ChaosRun, RunOptions
from quorate.testkit.checkers.verdict import Budget
from tests.support.builds import BUILD_S_MAX, BUILDS, compiled_tree, environment_of
from tests.support.cluster.processes import running_cluster, wait_complete
from tests.support.runs import CONCLUSIVE_S, require_passed
from tests.support.waiting import PATIENCE_S

pytestmark = [pytest.mark.timeout(BUILD_S_MAX + 300), pytest.mark.failover]

SHORT_LOG = {"log": {"segment_mib": 1, "snapshot_mib": 1, "keep_mib": 0}}
LOAD = """
import asyncio, json, sys
from quorate.builds import build_name
from tests.support.workload import Workload

async def main():
    async with Workload(sys.argv[1], writers=4, readers=1, place=int(sys.argv[2])) as load:
        await load.progress(1)
        print(build_name(), flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await load.progress(50)
    print(json.dumps(await load.verify()))

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def built() -> None:
    """Builds before a node has to start within a time limit."""
    compiled_tree()


def command_on(build_of: Callable[[str], str]) -> Callable[[Path], list[str]]:
    """Returns a `command` for `LocalCluster` that asks for the build whenever a node starts."""

    def command(config: Path) -> list[str]:
        variables = environment_of(build_of(config.parent.name))
        return ["env", *map("=".join, variables.items()), *node_command(config, attached=True)]

    return command


def reported_builds(cluster: LocalCluster) -> dict[str, str]:
    return {name: status.build for name, status in cluster.statuses().items()}


@asynccontextmanager
async def load_from(build: str, cluster: LocalCluster) -> AsyncIterator[None]:
    """Runs a workload with a client of this build during the block, and then verifies it."""
    arguments = "-c", LOAD, cluster.endpoints, str(BUILDS.index(build))
    program = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, env=os.environ | environment_of(build), stdin=PIPE, stdout=PIPE
    )
    try:
        assert f"{build}\n".encode() == await program.stdout.readline()
        yield
        program.stdin.close()
        assert [] == json.loads((await program.communicate())[0])
    finally:
        if program.returncode is None:
            program.kill()
        await program.wait()


@pytest.mark.exhaustive(keep=2)
@pytest.mark.every_engine
@pytest.mark.parametrize(("most", "other"), [BUILDS, BUILDS[::-1]])
async def test_snapshots_and_data_directories_pass_from_one_build_to_the_other_under_load(tmp_path, engine, most, other):
    builds = {"n1": most, "n2": most, "n3": other}

    async def start_and_compare(name: str) -> None:
        cluster.start(name)
        await asyncio.to_thread(wait_complete, cluster)
        report = await check_replicas(client, "default")
        assert (builds, "equal", set(builds)) == (reported_builds(cluster), report.result, set(report.hashes)), report.detail

    with running_cluster(tmp_path, engine=engine, settings=SHORT_LOG, command=command_on(builds.get)) as cluster:
        async with load_from(most, cluster), load_from(other, cluster), connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            await asyncio.to_thread(cluster.kill, "n3")
            for number in range(64):
                await client.put(f"large/{number % 8}", bytes([number]) * 100_000)
            for name in "n1", "n2":
                with suppress(ChangeRefused):  # The node is already taking one.
                    await client.snapshot(name)
            await start_and_compare("n3")
            assert "snapshot restored" in cluster.log_path("n3").read_text()

            for name, build in {"n1": other, "n3": most, "n2": other}.items():
                await asyncio.to_thread(cluster.kill, name)
                builds[name] = build
                await start_and_compare(name)


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
async def test_killing_the_leaders_of_a_mixed_cluster_loses_no_acknowledged_write(tmp_path, engine):
    """The third node changes its build at every start. The run ends with the nodes' own comparison of their state hashes."""
    builds = {"n1": cycle(["compiled"]), "n2": cycle(["interpreted"]), "n3": cycle(BUILDS)}
    scenario = replace(scenario_files.named("leader-kill-loop"), duration_s=CONCLUSIVE_S)
    command = command_on(lambda name: next(builds[name]))
    cluster = LocalCluster.create(tmp_path / "cluster", engine=engine, settings=SMALL_LOG | FAULTS_ON, proxied=True, command=command)
    options = RunOptions(scenario, engine, 5, scenario.duration_s, tmp_path, scenario.name, Budget(60.0, 3_000_000))

    made = await ChaosRun(options, ClusterUnderTest(cluster, scenario, is_ours=True), print).run()

    require_passed(made.verdict, made.reasons)
    assert (set(builds), 1) == (set(made.convergence), len({replica.digest for replica in made.convergence.values()}))
