"""A client does not add to the load of nodes that are alive but respond slowly."""

import asyncio

import pytest

from quorate.cluster.client.requests import ATTEMPT_MS_MAX
from quorate.cluster.client.subscription import LEADER_CHECK_MS
from tests.support.cluster.client.fake import FakeCluster


async def test_a_subscription_outlasts_a_slow_check_of_the_leader_and_postpones_the_next(cluster: FakeCluster) -> None:
    client = await cluster.connected()
    async with client.subscribe("follow", "news", end="unfollow") as news:
        cluster["n1"].holds.add("status")
        reading = asyncio.ensure_future(anext(news))
        await cluster.timing.run_ms(3 * LEADER_CHECK_MS)
        cluster["n1"].release()
        cluster["n1"].requests.clear()
        await cluster.timing.run_ms(2 * LEADER_CHECK_MS)
        assert [] == cluster["n1"].asked("status")
        cluster["n1"].tell("news", 1)

        assert [1] == await cluster.finish(reading)


@pytest.mark.parametrize(("names", "query_count"), [(["n1"], 1), (["n1", "n2"], 3)])
async def test_a_read_gets_more_time_if_no_faster_node_is_left(names: list[str], query_count: int) -> None:
    async with FakeCluster(*names) as cluster:
        client = await cluster.connected()
        for name in names:
            cluster[name].holds.add("query")
        reading = asyncio.ensure_future(client.get("a", timeout=60))
        await cluster.timing.run_ms(round(3.7 * ATTEMPT_MS_MAX))
        for name in names:
            cluster[name].release()

        assert await cluster.finish(reading) is None
        assert query_count == sum(len(cluster[name].asked("query")) for name in names)
