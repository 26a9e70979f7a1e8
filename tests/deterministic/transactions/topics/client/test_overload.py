"""Consumers that hold many messages, and unresponsive nodes. Real nodes in virtual time."""

import asyncio
from contextlib import aclosing

import pytest

from quorate.cluster.client import Client
from quorate.errors import Unavailable, Uncertain
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.topics.topics import CALL_TIMEOUT_S, Topics
from tests.support.transactions.simulated_consumer import simulate


@pytest.mark.full
def test_messages_are_redelivered_although_their_failures_exceed_one_request() -> None:
    async def work(coordinator: Coordinator, _: Client) -> set[int]:
        numbers = range(1_200)
        async with coordinator, aclosing(coordinator.messages("t", group="g", window=len(numbers))) as messages:
            await asyncio.gather(*(coordinator.send("t", number) for number in numbers))
            for message in [await anext(messages) for _ in numbers]:
                await message.nack(delay=0, reason="\N{COLLISION SYMBOL}" * 500)
            return {(await anext(messages)).attempt for _ in numbers}

    assert {2} == simulate(work)


def test_a_disconnected_consumer_drops_the_prefetched_messages_that_another_has_handled() -> None:
    async def work(coordinator: Coordinator, client: Client) -> str:
        async with coordinator, aclosing(coordinator.messages("t", group="g")) as slow:
            for key, body in ("a", "first"), ("b", "old"), ("b", "new"):
                await coordinator.send("t", body, key=key)
            await (await anext(slow)).ack()
            for connection in client._network.open_connections():
                connection.abort("the network failed")
            async with aclosing(coordinator.messages("t", group="g")) as other:
                async for message in other:
                    await message.ack()
                    if message.body == "new":
                        break
            await coordinator.send("t", "newest", key="b")
            return (await anext(slow)).body

    assert "newest" == simulate(work)


@pytest.mark.full
def test_a_message_that_was_sent_before_an_outage_is_reported_as_uncertain() -> None:
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("sender")

        async def work() -> None:
            topics = Topics(client, "w", str)
            await topics.send("t", 1, "", "first")
            cluster.cut(cluster.links())
            with pytest.raises(Uncertain):
                await topics.send("t", 2, "", "second")

        cluster.run(process.spawn(work()))


def test_a_backlog_of_messages_fails_together_during_an_outage() -> None:
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("sender")

        async def work() -> list[object]:
            topics = Topics(client, "w", str)
            await topics.send("t", 1, "", "first")
            cluster.cut(cluster.links())
            async with asyncio.timeout(2 * CALL_TIMEOUT_S):
                return await asyncio.gather(*(topics.send("t", bytes(250_000), "", str(n)) for n in range(60)), return_exceptions=True)

        errors = cluster.run(process.spawn(work()))

    assert isinstance(errors[0], Uncertain)
    assert all(isinstance(error, Unavailable) for error in errors[16:])
