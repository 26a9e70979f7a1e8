"""Methods of services and their notifications: served by the leader, in order, and never with a silent gap."""

import asyncio

import pytest

from quorate.cluster.client.subscription import BUFFERED_MAX, LEADER_CHECK_MS
from quorate.errors import BadRequest, NotLeader, Overloaded, Unavailable, Uncertain
from tests.support.clocks import spin
from tests.support.cluster.client.fake import FakeCluster
from tests.support.waiting import until


async def test_a_method_is_called_once_at_the_leader() -> None:
    async with FakeCluster("n1", "n2") as cluster:
        client = await cluster.connected()
        cluster["n1"].errors.append(NotLeader())
        answer = await cluster.finish(client.call("follow", 7, "news"))
        assert "follows news" == answer

        cluster["n1"].holds.add("follow")
        lost = asyncio.create_task(client.call("follow", 8, "news"))
        await until(lambda: cluster["n1"].held_count)
        cluster["n1"].drop_connections()
        with pytest.raises(Uncertain, match=r"follow may have been executed: .*; check whether it took effect before retrying"):
            await cluster.finish(lost)
        with pytest.raises(BadRequest, match="unknown method 'fellow'"):
            await cluster.finish(client.call("fellow"))

    assert [7, 7, 8] == [number for number, _ in cluster["n1"].asked("follow")]


async def test_notifications_come_in_order_to_the_subscription_that_asked_for_them() -> None:
    async with FakeCluster("n1") as cluster:
        client = await cluster.connected()
        async with client.subscribe("follow", "news", end="unfollow") as news, client.subscribe("follow", "sport", end="unfollow") as sport:
            cluster["n1"].tell("news", 1, "rain")
            cluster["n1"].tell("sport", 0)
            cluster["n1"].tell("news", 2, "sun")

            assert ("follows news", "follows sport") == (news.reply, sport.reply)
            assert [[1, "rain"], [2, "sun"], [0]] == [await anext(news), await anext(news), await anext(sport)]
        await until(lambda: not cluster["n1"].followers)


async def test_a_subscription_starts_at_the_leader_and_cancels_earlier_attempts() -> None:
    async with FakeCluster("n1", "n2") as cluster:
        client = await cluster.connected()
        cluster["n1"].errors.append(Unavailable())
        subscription = client.subscribe("follow", "news", end="unfollow")
        await cluster.finish(subscription.__aenter__())
        [(_, number)] = cluster["n1"].followers
        await subscription.__aexit__(None, None, None)
        await until(lambda: not cluster["n1"].followers)

    assert [(number - 1,), (number,)] == cluster["n1"].asked("unfollow")


async def test_a_lost_connection_raises_after_the_received_notifications_are_read() -> None:
    async with FakeCluster("n1") as cluster:
        client = await cluster.connected()
        async with client.subscribe("follow", "news", end="unfollow") as news:
            cluster["n1"].tell("news", 1)
            await spin()
            cluster["n1"].drop_connections()
            await spin()

            assert [1] == await anext(news)
            with pytest.raises(Unavailable, match=r"lost the connection .*; subscribe again"):
                await anext(news)


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_quiet_subscription_fails_only_if_its_node_no_longer_leads(is_silent: bool) -> None:
    async with FakeCluster("n1", "n2") as cluster:
        client = await cluster.connected()
        async with client.subscribe("follow", "news", end="unfollow") as news:
            reading = asyncio.ensure_future(anext(news))
            await cluster.timing.run_ms(3 * LEADER_CHECK_MS)
            assert not reading.done()
            cluster.lead("n2")
            cluster["n1"].is_silent = is_silent

            with pytest.raises(Unavailable, match="subscribe again"):
                await cluster.finish(reading)


async def test_a_slow_reader_gets_an_error() -> None:
    async with FakeCluster("n1") as cluster:
        client = await cluster.connected()
        async with client.subscribe("follow", "news", end="unfollow") as news:
            for number in range(BUFFERED_MAX + 1):
                cluster["n1"].tell("news", number)
            await until(lambda: news._failure)

            assert list(range(BUFFERED_MAX)) == [(await anext(news))[0] for _ in range(BUFFERED_MAX)]
            with pytest.raises(Overloaded, match="read them faster"):
                await anext(news)
