"""An outage that is confined to some topics delays no other topic, and produces no dead letter."""

from collections import Counter
from random import Random

import pytest

from quorate.errors import Unavailable
from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import FAILING_TOPICS_MAX, IN_FLIGHT_MAX, RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.receivers import FAST
from tests.integration.transactions.outbox.stores import LONG_S, message, new_store, send
from tests.support.transactions.outbox.backlog import until_empty
from tests.support.waiting import until

on_sqlite = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


class LongBackoff(RelaySettings):
    """The state of a relay after a long outage."""

    def backoff_s(self, attempts: int, rng: Random) -> float:
        return LONG_S


class Broker:
    def __init__(self) -> None:
        self.is_forbidding = True
        self.attempts: Counter[str] = Counter()

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        self.attempts[topic] += 1
        if self.is_forbidding and topic.startswith("forbidden"):
            raise Unavailable(f"no permission for {topic}")


@on_sqlite
@pytest.mark.parametrize("backlog", [1, pytest.param(2 * IN_FLIGHT_MAX, marks=pytest.mark.full)])
async def test_a_failing_topic_backs_off_alone(shop: Connections, backlog: int) -> None:
    store, broker = await new_store(shop), Broker()
    await send(shop, store, *(message(number, topic="forbidden") for number in range(backlog)))
    outbox = Outbox(shop, broker.publish, LongBackoff(attempts=3, lease_s=60, backoff_s_max=LONG_S))
    await outbox.start()
    try:
        await until(lambda: broker.attempts["forbidden"] > 0, "the topic has failed")
        for count in 1, 2:
            async with shop.engine.begin() as connection:
                await outbox.send(connection, "orders", count)
            await until(lambda count=count: count == broker.attempts["orders"], "the other topic is published")
    finally:
        await outbox.stop()

    assert broker.attempts["forbidden"] <= IN_FLIGHT_MAX


@pytest.mark.full
@pytest.mark.parametrize("topic_count", [2, 2 * FAILING_TOPICS_MAX])
async def test_failing_topics_keep_their_messages_until_they_recover(shop: Connections, topic_count: int) -> None:
    store, broker = await new_store(shop), Broker()
    await send(shop, store, *(message(number, topic=f"forbidden{number % topic_count}") for number in range(100)))
    outbox = Outbox(shop, broker.publish, FAST)
    await outbox.start()
    try:
        await until(lambda: broker.attempts.total() > 400, "the messages have been tried several times")
        await send(shop, store, message("other"))
        await until(lambda: broker.attempts["orders"] > 0, "the other topic is published")
        broker.is_forbidding = False
        await until_empty(shop)
        assert 0 == (await outbox.status()).dead
    finally:
        await outbox.stop()
