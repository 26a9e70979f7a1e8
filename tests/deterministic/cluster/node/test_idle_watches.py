"""A watch on a quiet key outlives the history that it began in: whole nodes and a real client, in virtual time."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from quorate.cluster.client import Client
from quorate.cluster.client.watches import Watch
from quorate.cluster.kv.history import HistoryLimits
from quorate.cluster.kv.settings import KeyValueSettings
from quorate.errors import Compacted
from quorate.protocols.core import ForcePrimary
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import do


@pytest.fixture(autouse=True)
def short_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """A history of 40 changes or 400 kB."""
    monkeypatch.setattr("quorate.cluster.kv.store.SEGMENT_EVENTS", 4)
    monkeypatch.setattr("quorate.cluster.kv.store.SEGMENT_BYTES", 40_000)
    monkeypatch.setattr(KeyValueSettings, "history_limits", lambda settings, group: HistoryLimits(40, 400_000))


@contextmanager
def watching(nodes: int) -> Iterator[tuple[SimulatedCluster, Client, Watch]]:
    with quiet_cluster(1, RunSettings(nodes=nodes, timeout_ms=20_000)) as cluster:
        assert cluster.run_until(lambda: all(40 == replica.machine.history.limits.changes_max for replica in cluster.replicas()), SECOND)
        client = do(cluster, cluster.client("c1")[0].start())
        yield cluster, client, do(cluster, client.watch("quiet").__aenter__())


async def write(client: Client, count: int, size: int = 1) -> int:
    return max([(await client.put(f"busy/{number}", bytes(size))).revision for number in range(count)])


async def next_key(client: Client, watch: Watch) -> bytes:
    await client.put("quiet", "at last")
    return (await anext(watch)).key


def kill_its_node(cluster: SimulatedCluster) -> None:
    [host] = [host for host in cluster.hosts.values() if host.node and _watch_count(host.node)]
    assert host.node is not None and host.node.groups["default"].machine.history.compacted > 2, "the history has moved on"
    host.crash(power_loss=False)
    if len(cluster.hosts) == 1:
        host.start()


def _watch_count(node) -> float:
    return sum(sample.value for service in node.services for sample in service.samples() if sample.name == "quorate_watches")


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(("count", "size"), [pytest.param(70, 1, id="many changes"), pytest.param(9, 90_000, id="large changes")])
def test_an_idle_watch_survives_the_loss_of_its_node_right_after_a_burst(nodes: int, count: int, size: int) -> None:
    with watching(nodes) as (cluster, client, watch):
        began_ns = cluster.loop.now_ns
        do(cluster, write(client, count, size))
        assert cluster.loop.now_ns - began_ns < SECOND, "no timer has reported the progress"
        kill_its_node(cluster)

        assert b"quiet" == do(cluster, next_key(client, watch))


def test_an_idle_watch_survives_a_restart_right_after_a_compaction() -> None:
    with watching(1) as (cluster, client, watch):
        do(cluster, client.compact(do(cluster, write(client, 5))))
        kill_its_node(cluster)

        assert b"quiet" == do(cluster, next_key(client, watch))


def test_an_idle_watch_advances_after_a_single_change_and_an_idle_store_sends_nothing() -> None:
    with watching(1) as (cluster, client, watch):
        batches: list[object] = []
        revision = do(cluster, write(client, 1))
        assert cluster.run_until(lambda: watch.revision == revision, 2 * SECOND)
        watch._on_events = lambda *batch: batches.append(batch)
        cluster.run_for(3 * SECOND)

        assert [] == batches


def test_a_watch_from_an_old_revision_is_brought_up_to_date() -> None:
    with watching(1) as (cluster, client, _):
        revision = do(cluster, write(client, 20))
        cluster.run_for(2 * SECOND)
        late = do(cluster, client.watch("quiet", from_revision=revision - 15).__aenter__())

        assert cluster.run_until(lambda: late.revision == revision, SECOND)


def test_a_change_that_left_the_history_while_the_watch_was_disconnected_is_not_skipped() -> None:
    with watching(1) as (cluster, client, watch):
        cluster.hosts["n1"].crash(power_loss=False)
        cluster.hosts["n1"].start()
        do(cluster, client.put("quiet", "missed"))
        do(cluster, write(client, 70))

        with pytest.raises(Compacted):
            do(cluster, next_key(client, watch))


@pytest.mark.full
def test_with_log_shipping_an_idle_watch_does_not_advance_over_revisions_that_a_failover_reuses() -> None:
    with quiet_cluster(1, RunSettings(engine="logship", timeout_ms=20_000)) as cluster:
        old = cluster.hosts[cluster.leader()]
        new = next(name for name in cluster.hosts if name != old.name)
        client = do(cluster, cluster.client("c1")[0].start())
        watch = do(cluster, client.watch("quiet", from_leader=True).__aenter__())
        cluster.cut([pair for pair in cluster.links() if old.name in pair and set(pair) <= cluster.hosts.keys()])
        do(cluster, write(client, 3))
        cluster.run_for(2 * SECOND)
        old.crash(power_loss=False)
        do(cluster, client.reconfigure(ForcePrimary(new), timeout=20))
        do(cluster, client.put("quiet", "first"))
        do(cluster, write(client, 5))
        do(cluster, client.put("quiet", "second"))

        assert b"first" == do(cluster, anext(watch)).current.value
