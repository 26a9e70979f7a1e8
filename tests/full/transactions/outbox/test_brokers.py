"""Each publisher on its real broker: a message arrives unchanged, and a rejection is distinguished from an outage."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from secrets import token_hex

import aio_pika
import nats
import pytest
from aio_pika.exceptions import DeliveryError
from redis.asyncio import Redis

from quorate.errors import Unavailable
from quorate.transactions.application.outbox.jetstream import JetStream
from quorate.transactions.application.outbox.kafka import Kafka
from quorate.transactions.application.outbox.message import OutboxMessage, encode
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.publisher import Broker, Publisher
from quorate.transactions.application.outbox.rabbitmq import RabbitMQ
from quorate.transactions.application.outbox.redis_streams import RedisStreams
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.brokers import NatsServer, nats_server, rabbitmq_server
from tests.support.databases import Server, running
from tests.support.kafka import MockKafka, consume, kafka_server
from tests.support.lock_servers import redis_server
from tests.support.transactions.outbox.backlog import send, until_empty

__all__ = ["kafka_server", "nats_server", "rabbitmq_server", "redis_server"]

Arrived = tuple[str, bytes, str]
"""Id, data, and a header."""
SETTINGS = RelaySettings(attempts=3, lease_s=60, backoff_s_max=0.2)


async def in_rabbitmq(url: str, topic: str) -> list[Arrived]:
    async with await aio_pika.connect(url) as connection:
        queue = await (await connection.channel()).get_queue(topic)
        arrived = []
        while (message := await queue.get(fail=False)) is not None:
            await message.ack()
            arrived.append((str(message.message_id), message.body, str(message.headers["who"])))
        return arrived


async def in_jetstream(url: str, topic: str) -> list[Arrived]:
    client = await nats.connect(url)
    stream = client.jetstream()
    count = (await stream.stream_info(topic)).state.messages
    messages = [await stream.get_msg(topic, number) for number in range(1, count + 1)]
    await client.close()
    return [(str((each.headers or {})["Nats-Msg-Id"]), each.data or b"", str((each.headers or {}).get("who"))) for each in messages]


async def in_redis(url: str, topic: str) -> list[Arrived]:
    async with Redis.from_url(url) as redis:
        entries = await redis.xrange(topic)
    return [(entry[b"id"].decode(), entry[b"body"], "Ada" if b'"Ada"' in entry[b"headers"] else "") for _, entry in entries]


async def in_kafka(url: str, topic: str) -> list[Arrived]:
    records = [(dict(record.headers()), record.value()) for record in consume(url, topic)]
    return [(headers["message-id"].decode(), data, headers["who"].decode()) for headers, data in records]


async def new_queue(url: str, topic: str) -> None:
    async with await aio_pika.connect(url) as connection:
        await (await connection.channel()).declare_queue(topic, durable=True)


async def new_stream(url: str, topic: str) -> None:
    client = await nats.connect(url)
    await client.jetstream().add_stream(name=topic, subjects=[topic])
    await client.close()


async def nothing(url: str, topic: str) -> None:
    pass


Prepare = Callable[[str, str], Awaitable[None]]
Read = Callable[[str, str], Awaitable[list[Arrived]]]
BROKERS: dict[str, tuple[type[Broker], Prepare, Read]] = {
    "kafka_server": (Kafka, nothing, in_kafka),
    "rabbitmq_server": (RabbitMQ, new_queue, in_rabbitmq),
    "nats_server": (JetStream, new_stream, in_jetstream),
    "redis_server": (RedisStreams, nothing, in_redis),
}


def address(server: Server | MockKafka) -> str:
    if isinstance(server, MockKafka):
        return server.servers
    return f"redis://{server.url('', '')}" if server.kind == "redis" else server.url("", "")


async def publish(publisher: Publisher, topic: str, *messages: OutboxMessage) -> None:
    try:
        for message in messages:
            await publisher.publish(topic, message)
    finally:
        await publisher.close()


@pytest.mark.parametrize("broker", BROKERS)
async def test_a_message_arrives_as_it_was_sent(broker: str, request: pytest.FixtureRequest) -> None:
    kind, prepare, read = BROKERS[broker]
    url, topic = address(request.getfixturevalue(broker)), f"orders{token_hex(4)}"
    await prepare(url, topic)
    message = OutboxMessage(token_hex(16), topic, *encode({"café": 1}), "key", {"who": "Ada"})
    publisher = kind(url)
    await publish(publisher, topic, message)
    await publish(publisher, topic, message)  # after `close` it connects again

    once = [(message.id, message.data, "Ada")]
    assert (once if broker == "nats_server" else once * 2) == await read(url, topic)


@pytest.mark.parametrize("kind", [kind for kind, _, _ in BROKERS.values()])
async def test_an_unavailable_broker_does_not_count_as_a_rejection(kind: type[Broker], unused_tcp_port: int) -> None:
    scheme = {Kafka: "plaintext", RabbitMQ: "amqp", JetStream: "nats", RedisStreams: "redis"}[kind]
    with pytest.raises((Unavailable, ConnectionError)):
        await publish(kind(f"{scheme}://127.0.0.1:{unused_tcp_port}"), "orders", OutboxMessage("1", "orders", b"1"))


async def test_a_missing_exchange_does_not_count_as_a_rejection(rabbitmq_server: Server) -> None:
    with pytest.raises(Unavailable, match="has no exchange 'shop'"):
        await publish(RabbitMQ(address(rabbitmq_server), exchange="shop"), "orders", OutboxMessage("1", "orders", b"1"))


async def test_rabbitmq_refuses_a_message_that_reaches_no_queue(rabbitmq_server: Server) -> None:
    with pytest.raises(DeliveryError):
        await publish(RabbitMQ(address(rabbitmq_server)), "nowhere", OutboxMessage("1", "nowhere", b"1"))


@pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)
async def test_a_broker_that_is_killed_and_comes_back_gets_every_message_once(
    shop: Connections, closing: AsyncExitStack, tmp_path: Path
) -> None:
    with running(NatsServer, token_hex(4)) as server:
        await new_stream(address(server), "orders")
        outbox = Outbox(shop, JetStream(address(server)), SETTINGS)
        await outbox.start()
        closing.push_async_callback(outbox.stop)
        await send(outbox, shop, *range(100))
        server.kill()
        await send(outbox, shop, *range(100, 200))
        server.start()
        await until_empty(shop)
        arrived = await in_jetstream(address(server), "orders")

    assert sorted(str(number).encode() for number in range(200)) == sorted(data for _, data, _ in arrived)
