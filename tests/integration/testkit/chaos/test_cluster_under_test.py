"""The setup of a chaos run's cluster: where clients connect, and which running clusters are suitable."""

from collections.abc import Mapping
from itertools import count
from pathlib import Path

import pytest
from aiohttp import web

from quorate.cluster.client.status import GroupStatus, MemberStatus
from quorate.cluster.local import LocalCluster
from quorate.cluster.wire.tcp import split_address
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import FAULTS_ON, ClusterUnderTest, UnsuitableCluster
from quorate.testkit.chaos.source_facts import command
from quorate.testkit.proxy.tap import KEEP_MAX


@pytest.mark.parametrize(
    ("faults", "is_proxied"),
    [
        ("schedule: [{at: 0s, fault: cut --link client>n1}]", True),
        ("random: {faults: [kill n1, delay 5ms --link n1>client]}", True),
        ("schedule: [{at: 0s, fault: isolate n1}]", False),
    ],
)
def test_clients_go_through_the_proxy_if_their_links_are_to_fail(tmp_path: Path, faults: str, is_proxied: bool) -> None:
    """Otherwise a fault on client links would have no effect."""
    stand = ClusterUnderTest.of(scenario_files.from_text(f"name: x\ndoc: y.\n{faults}\n", "x.yaml"), "raft", tmp_path / "cluster")
    record = stand.cluster.record
    assert record.proxy is not None
    direct = {name: node.client for name, node in record.nodes.items()}
    proxied = {name: record.proxy.ports[f"client>{name}"] for name in record.nodes}

    assert (proxied if is_proxied else direct) == stand.addresses


async def test_a_failed_request_to_the_proxy_says_how_to_restart_it(tmp_path: Path) -> None:
    scenario = scenario_files.from_text("name: x\ndoc: y.\nschedule: [{at: 0s, fault: isolate n1}]\n", "x.yaml")
    stopped = ClusterUnderTest.of(scenario, "raft", tmp_path / "cluster")

    with pytest.raises(UnsuitableCluster, match=f"fault proxy at {stopped.control} failed .*`quorate down` and `quorate up`"):
        await stopped.calibration()


async def test_after_a_run_an_existing_cluster_stops_capturing_frames_and_a_temporary_one_stops(tmp_path: Path) -> None:
    asked: list[tuple[str, str, object]] = []

    async def answer(request: web.Request) -> web.Response:
        asked.append((request.method, request.path, await request.json() if request.can_read_body else None))
        return web.json_response({})

    LocalCluster.create(tmp_path / "c", settings=FAULTS_ON, proxied=True)
    stand = ClusterUnderTest.running(scenario_files.named("one-way"), "", LocalCluster.open(tmp_path / "c"))
    application = web.Application()
    application.router.add_route("*", "/frames", answer)
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        await web.TCPSite(runner, *split_address(stand.control)).start()
        await stand.end()
        assert [] == asked, "it has not begun"
        await stand.keep_frames(20.0)
        await stand.keep_frames(3_600.0)
        await stand.end()
    finally:
        await runner.cleanup()

    assert [
        ("PUT", "/frames", {"keep": 128_000, "links": ["*"]}),
        ("PUT", "/frames", {"keep": KEEP_MAX, "links": ["*"]}),
        ("DELETE", "/frames", None),
    ] == asked


class FaultyCluster(LocalCluster):
    """A cluster without processes, in which n2 reports scripted disk and clock faults."""

    output: Mapping[str, object] = {}

    def call(self, name: str, method: str, *params: object, timeout_s: float = 0) -> object:
        assert "fault_status" == method
        return {"files": True, **(self.output if name == "n2" else {})}


@pytest.mark.parametrize(
    ("transactions", "toxics", "output", "complaint"),
    [
        ([], 0, {}, ""),
        ([{"id": "slow-leader"}], 0, {}, "slow-leader"),
        ([], 1, {}, "toxics on n1>n2"),
        ([], 0, {"disk": {"sync_delay_ms": 20}}, "the disk of n2 (sync_delay_ms)"),
        ([], 0, {"clock_offset_ms": 5_000}, "the clock of n2 (+5000 ms, +0 ppm)"),
        ([], 0, {"clock_drift_ppm": -200}, "the clock of n2 (+0 ms, -200 ppm)"),
    ],
)
async def test_a_cluster_with_an_active_fault_is_refused_and_the_fault_stays_active(
    tmp_path: Path, transactions: list[object], toxics: int, output: Mapping[str, object], complaint: str
) -> None:
    """The run used to check only the proxy's transactions, and silently ended disk faults, clock faults and toxics."""
    healed: list[str] = []
    answers = {"/faults": transactions, "/links": {"links": [{"link": "n1>n2", "toxics": toxics}]}, "/probe": {"healed": True}}

    async def answer(request: web.Request) -> web.Response:
        healed.extend(["heal"] * (request.path == "/heal"))
        return web.json_response(answers[request.path])

    cluster = FaultyCluster.create(tmp_path / "c", settings=FAULTS_ON, proxied=True)
    assert isinstance(cluster, FaultyCluster)
    cluster.output = output
    stand = ClusterUnderTest(cluster, scenario_files.named("one-way"), is_ours=False)
    application = web.Application()
    application.router.add_route("*", "/{path}", answer)
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        await web.TCPSite(runner, *split_address(stand.control)).start()
        if complaint:
            with pytest.raises(UnsuitableCluster) as refused:
                await stand.check_healthy()
            assert (f"faults are already active: {complaint}; run `quorate chaos heal` to end them", []) == (refused.value.message, healed)
        else:
            await stand.check_healthy()
            assert [] == healed, "another program may have injected a fault since the check"
    finally:
        await runner.cleanup()


def test_the_command_that_repeats_a_run_names_the_cluster_that_it_was_on() -> None:
    assert "quorate chaos run one-way --engine zab --seed 7 --duration 20s" == command("one-way", "zab", 7, 20)
    assert command("one-way", "zab", 7, 20, ("--data", "/my data")).endswith("--duration 20s --data '/my data'")


def test_a_running_cluster_needs_the_settings_that_the_scenario_requires(tmp_path: Path) -> None:
    """snapshot-catch-up on a cluster that keeps its whole log passes without any snapshot."""
    scenario = scenario_files.named("snapshot-catch-up")
    LocalCluster.create(tmp_path / "usual", settings=FAULTS_ON, proxied=True)
    LocalCluster.create(tmp_path / "fitting", settings={**FAULTS_ON, **scenario.settings}, proxied=True)

    with pytest.raises(UnsuitableCluster, match=r"--set log\.segment_mib=1"):
        ClusterUnderTest.running(scenario, "", LocalCluster.open(tmp_path / "usual"))
    assert not ClusterUnderTest.running(scenario, "", LocalCluster.open(tmp_path / "fitting")).is_ours


@pytest.mark.parametrize("is_stuck", [False, True])
async def test_a_cluster_that_its_owner_keeps_writing_to_converges_unless_a_node_is_stuck(tmp_path: Path, is_stuck: bool) -> None:
    stand = ClusterUnderTest(LocalCluster.create(tmp_path / "c"), scenario_files.named("one-way"), is_ours=False)
    indexes, members = count(10), tuple(map(MemberStatus, stand.names))

    class BusyNodes:
        async def group(self, name: str) -> GroupStatus:
            index = 5 if is_stuck and name == "n3" else next(indexes)
            return GroupStatus(role="leader" if name == "n1" else "follower", leader="n1", commit=index, applied=index, members=members)

    assert is_stuck == bool(await stand.converge(BusyNodes(), 0.3 if is_stuck else 30))
