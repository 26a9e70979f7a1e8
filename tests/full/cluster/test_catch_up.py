"""Nodes that start, fail and stop: a node that was down catches up by snapshot, and a graceful stop causes no disruption.

The tests use real processes and inspect the log of each node.
"""

import asyncio
import errno
import signal
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import follower, running_cluster
from tests.support.cluster.small_logs import SMALL_LOGS, cluster, log_events, put_many, settled, state
from tests.support.waiting import PATIENCE_S, until
from tests.support.workload import Workload

__all__ = ["cluster"]


@pytest.mark.every_engine
async def test_a_lagging_node_catches_up_from_a_snapshot_while_the_cluster_serves(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        away = await asyncio.to_thread(follower, cluster)
        restored = len(log_events(cluster, away, "snapshot restored"))
        cluster.kill(away)
        await put_many(cluster, "big-", 600)
        before = load.acknowledged
        cluster.start(away)
        await asyncio.to_thread(cluster.wait_ready, away)
        await until(lambda: len(log_events(cluster, away, "snapshot restored")) > restored, f"{away} restores a snapshot", blocking=True)
        await load.progress(100)
        await load.stop()

        assert load.acknowledged > before
        assert [] == await load.verify()

    await settled(cluster)
    states = [state(cluster, name) for name in cluster.names]

    assert len(states[0]) >= 600
    assert states[0] == states[1] == states[2]


async def test_a_node_that_dies_while_it_receives_a_snapshot_still_catches_up(cluster: LocalCluster) -> None:
    away = await asyncio.to_thread(follower, cluster)
    cluster.kill(away)
    await put_many(cluster, "big-", 600)
    for _ in range(3):
        lives = len(log_events(cluster, away, "listening"))
        cluster.start(away)
        await until(lambda lives=lives: len(log_events(cluster, away, "listening")) > lives, f"{away} listens", blocking=True)  # type: ignore[misc]
        cluster.kill(away)
    cluster.start(away)
    await asyncio.to_thread(cluster.wait_ready, away)
    await settled(cluster)

    assert state(cluster, await asyncio.to_thread(cluster.wait_leader)) == state(cluster, away)


async def test_a_node_whose_disk_failed_stops_at_once_and_leaves_no_clean_shutdown_mark(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, engine=engine, settings=SMALL_LOGS | {"faults": {"files": True, "admin": True}}) as cluster:
        broken = await asyncio.to_thread(follower, cluster)
        cluster.call(broken, "fault_disk", {"fail_sync": errno.EIO}, 0, "", timeout_s=PATIENCE_S)
        await put_many(cluster, "k", 5)
        await until(
            lambda: "failed" == cluster.status(broken, timeout_s=PATIENCE_S).groups["default"].role,
            f"{broken} says that it failed",
            blocking=True,
        )
        await asyncio.to_thread(cluster.stop, broken)

        assert 0 == cluster.exit_code(broken)
        assert not (cluster.data_path(broken) / "clean.json").exists()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_node_that_waits_for_the_others_to_form_the_cluster_stops_at_once(
    tmp_path: Path, engine: str, number: signal.Signals
) -> None:
    with LocalCluster.create(tmp_path, engine=engine, settings=SMALL_LOGS) as cluster:
        cluster.start("n1")
        await until(lambda: bool(log_events(cluster, "n1", "bootstrapping the cluster")), "n1 waits", blocking=True)
        assert not cluster.status("n1", timeout_s=PATIENCE_S).ready
        assert "waiting for n2" in cluster.status("n1", timeout_s=PATIENCE_S).ready_detail
        cluster.signal("n1", number)
        await until(lambda: cluster.exit_code("n1") is not None, "n1 ends", blocking=True)

        assert 0 == cluster.exit_code("n1")
        assert (cluster.data_path("n1") / "clean.json").exists()


async def test_a_removed_node_reports_its_removal(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, engine=engine, settings=SMALL_LOGS) as cluster:
        out = await asyncio.to_thread(follower, cluster)
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            await client.remove_member(out)
        await until(lambda: not cluster.status(out, timeout_s=PATIENCE_S).ready, f"{out} is not ready any more", blocking=True)
        detail = cluster.status(out, timeout_s=PATIENCE_S).ready_detail
        await put_many(cluster, "k", 20)

        assert (out in detail and "removed from the cluster" in detail) or "no leader" in detail, detail
        await asyncio.to_thread(cluster.stop, out)
        assert 0 == cluster.exit_code(out)


async def test_an_address_in_use_is_named_with_its_setting(tmp_path: Path, engine: str) -> None:
    with LocalCluster.create(tmp_path, engine=engine, nodes=1, settings=SMALL_LOGS) as cluster:
        address = cluster.client_address("n1")
        host, port = address.rsplit(":", 1)
        taken = await asyncio.start_server(lambda reader, writer: None, host, int(port))
        cluster.start("n1")
        await until(lambda: cluster.exit_code("n1") is not None, "n1 ends", blocking=True)
        taken.close()
        output = cluster.log_path("n1").read_text()

        assert 1 == cluster.exit_code("n1")
        assert f"client.listen = {address}" in output and "address already in use" in output, output
        assert "Traceback" not in output
