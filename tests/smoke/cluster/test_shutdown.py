"""SIGTERM: a leader hands over, and every node stops cleanly and starts again."""

import asyncio

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.small_logs import cluster, log_events, put_many, settled, state
from tests.support.waiting import TimedOut
from tests.support.workload import Workload

__all__ = ["cluster"]

NEVER_S = 3_600
"""A request timeout that outlasts the test, so that a slow machine cannot make a write uncertain."""


@pytest.mark.full
@pytest.mark.every_engine
@pytest.mark.failover
async def test_a_leader_that_is_stopped_hands_over_and_no_client_with_a_session_notices(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints, timeout_s=NEVER_S) as load:
        await load.progress(100)
        leader = await asyncio.to_thread(cluster.wait_leader)
        others = [name for name in cluster.names if name != leader]
        elected = {name: len(log_events(cluster, name, "became leader")) for name in others}
        transfers = {event: len(log_events(cluster, leader, event)) for event in ("transfer started", "transfer done")}
        await asyncio.to_thread(cluster.stop, leader)
        next_leader = await asyncio.to_thread(cluster.wait_leader)
        await load.progress(200)
        await load.stop()

        assert 0 == cluster.exit_code(leader)
        assert (cluster.data_path(leader) / "clean.json").exists()
        assert 0 == load.uncertain, "a session made every retry safe"
        assert [] == await load.verify()

    started, handed_over = (log_events(cluster, leader, event)[count:] for event, count in transfers.items())
    assert next_leader in others
    if len(handed_over) < len(started):
        raise TimedOut(f"the node gave up a leadership transfer: {started}")
    assert 1 == len(handed_over) == len(started), (started, handed_over)
    successor = str(handed_over[0]["to"])
    assert len(log_events(cluster, successor, "became leader")) > elected[successor]


@pytest.mark.full
async def test_nodes_stopped_in_turn_shut_down_cleanly_and_restart(cluster: LocalCluster) -> None:
    """The last nodes have no successor and no quorum, and must not wait for either."""
    await put_many(cluster, "stopped-", 20)
    await asyncio.to_thread(cluster.stop)
    codes = {name: cluster.exit_code(name) for name in cluster.names}
    clean = {name: (cluster.data_path(name) / "clean.json").exists() for name in cluster.names}
    cluster.start()
    await asyncio.to_thread(cluster.wait_ready)

    assert {0} == set(codes.values()), codes
    assert {True} == set(clean.values()), clean
    await settled(cluster)
    assert 20 == sum(key.startswith(b"stopped-") for key in state(cluster, "n1"))
