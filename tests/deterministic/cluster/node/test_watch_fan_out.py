"""The cost of one event for many watches, counted with whole nodes and a real client in virtual time."""

import asyncio
from collections import Counter
from collections.abc import Iterator

import pytest

from quorate.cluster.client import Client, scheduling, watches
from quorate.cluster.client.watches import WATCHES_PER_TURN, Watch
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import do


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with quiet_cluster(1, RunSettings(timeout_ms=20_000)) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: SimulatedCluster) -> Client:
    client = do(cluster, cluster.client("c1")[0].start())
    do(cluster, client.put("connected", ""))
    return client


async def start(client: Client, count: int) -> list[Watch]:
    return await asyncio.gather(*(client.watch("k").__aenter__() for _ in range(count)))


async def deliver(client: Client, started: list[Watch], value: str) -> list[str]:
    events = asyncio.gather(*map(anext, started))
    await client.put("k", value)
    return [event.current.text for event in await events]


def test_a_client_decodes_an_event_once_for_all_its_watches(
    cluster: SimulatedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = do(cluster, start(client, 20))
    started.pop(3).close()
    do(cluster, deliver(client, started, "first"))
    decoded, decode = [], watches.decode_batch
    monkeypatch.setattr(watches, "decode_batch", lambda payload: decoded.append(payload) or decode(payload))

    assert ["second"] * 19 == do(cluster, deliver(client, started, "second"))
    assert 1 == len(decoded)


def test_the_watches_of_a_large_client_are_spread_over_the_nodes(cluster: SimulatedCluster, client: Client) -> None:
    started = do(cluster, start(client, 2 * WATCHES_PER_TURN + 1))

    assert [1, WATCHES_PER_TURN, WATCHES_PER_TURN] == sorted(Counter(watch.connection for watch in started).values())


def test_the_only_watches_of_many_clients_are_spread_over_the_nodes(cluster: SimulatedCluster) -> None:
    names = set()
    for seed in range(12):
        client = do(cluster, cluster.client("c1")[0].start())
        client._network.rng.seed(seed)
        do(cluster, client.put("connected", ""))
        [watch] = do(cluster, start(client, 1))
        names |= {endpoint.name for endpoint in client._network.endpoints if endpoint.connection is watch.connection}

    assert set(cluster.hosts) == names


def test_watches_that_share_a_connection_all_resume_after_its_node_crashes(cluster: SimulatedCluster, client: Client) -> None:
    started = do(cluster, start(client, 5))
    [name] = [endpoint.name for endpoint in client._network.endpoints if endpoint.connection is started[0].connection]
    do(cluster, deliver(client, started, "before"))
    cluster.hosts[name].crash(power_loss=False)

    assert ["during"] * 5 == do(cluster, deliver(client, started, "during"))
    assert ["after"] * 5 == do(cluster, deliver(client, started, "after"))


async def test_many_waiters_are_woken_in_order_and_only_some_in_each_loop_iteration() -> None:
    waiters = [asyncio.get_running_loop().create_future() for _ in range(2 * scheduling.WAKE_UPS_MAX)]
    for first in range(0, len(waiters), 2):
        scheduling.wake(waiters[first : first + 2])
    waiters[0].cancel()
    await asyncio.sleep(0)

    assert [True] * scheduling.WAKE_UPS_MAX + [False] * scheduling.WAKE_UPS_MAX == [waiter.done() for waiter in waiters]

    await asyncio.gather(*waiters[1:])

    assert not scheduling._wake_ups
