"""On the real brokers: an error of the broker is an outage, and an error of the message is a rejection that disturbs no other message."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from typing import Any

import aio_pika
import nats
import pytest
from redis.asyncio import Redis
from redis.exceptions import RedisError

from quorate.cluster.local.ports import free_ports
from quorate.errors import Unavailable
from quorate.transactions import JetStream, MessageRejected, OutboxMessage, Publisher, RabbitMQ, RedisStreams
from quorate.transactions.application.outbox.message import BYTES, SIZE_MAX
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.publisher import Destination
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.brokers import NatsServer, RabbitMQServer, nats_server
from tests.support.databases import Server, running
from tests.support.lock_servers import RedisServer
from tests.support.transactions.outbox.backlog import until_empty
from tests.support.waiting import until

__all__ = ["nats_server"]

on_sqlite = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


async def publish(publisher: Publisher, topic: str, data: bytes = b"1", headers: Mapping[str, Any] | None = None) -> None:
    await publisher.publish(topic, OutboxMessage(token_hex(16), topic, data, BYTES, None, headers or {}))


async def dead_letter_errors(shop: Connections, publisher: Publisher, *messages: tuple[str, bytes, Mapping[str, str]]) -> list[str]:
    """Relays the messages until none is left."""
    outbox = Outbox(shop, publisher, RelaySettings(attempts=3, lease_s=60, backoff_s_max=0.05))
    await outbox.start()
    try:
        async with shop.engine.begin() as connection:
            for topic, body, headers in messages:
                await outbox.send(connection, topic, body, headers=headers)
        await until_empty(shop)
        return [str(letter.error) for letter in (await outbox.status()).dead_letters]
    finally:
        await outbox.stop()


# NATS


async def new_stream(server: Server, **limits: Any) -> str:
    name, client = f"orders{token_hex(4)}", await nats.connect(server.url("", ""))
    await client.jetstream().add_stream(name=name, subjects=[name, f"{name}.>"], **limits)
    await client.close()
    return name


@pytest.mark.parametrize(
    ("suffix", "size", "headers", "reason"),
    [
        ("", SIZE_MAX, {}, "max_payload"),
        ("", 200_000, {}, "message size exceeds maximum"),
        ("", 1, {"trace": "x" * 70_000}, "header size exceeds maximum"),
        ("", 1, {"count": 7}, "must be a string"),
        ("", 1, {"file": "\udc80"}, "cannot be encoded"),
        ("", 1, {"a: b\r\nNats-Rollup": "all"}, "not a valid NATS header name"),
        ("", 1, {"Nats-Msg-Id:": "other"}, "not a valid NATS header name"),
        ("", 1, {"Nats-Expected-Stream": "other"}, "expected stream does not match"),
        (".new order", 1, {}, "not a valid NATS subject"),
        (".a\r\nb", 1, {}, "not a valid NATS subject"),
        ("..new", 1, {}, "not a valid NATS subject"),
    ],
    ids=lambda value: f"{value!r:.20}",
)
async def test_jetstream_rejects_a_bad_message_and_keeps_the_connection(
    nats_server: Server, suffix: str, size: int, headers: Mapping[str, Any], reason: str
) -> None:
    stream, publisher = await new_stream(nats_server, max_msg_size=100_000), JetStream(nats_server.url("", ""))
    client = await publisher.connection()
    with pytest.raises(MessageRejected, match=reason):
        await publish(publisher, stream + suffix, bytes(size), headers)
    await publish(publisher, stream)

    assert client is await publisher.connection()
    await publisher.close()


async def test_neither_a_header_nor_the_id_can_add_or_replace_a_nats_header(nats_server: Server) -> None:
    """Old versions of nats-py send line breaks unchanged."""
    stream, publisher = await new_stream(nats_server), JetStream(nats_server.url("", ""))
    headers = {"trace": "a\r\nNats-Expected-Stream: other", " Nats-Msg-Id ": "same", "note": "Nats-Msg-Id: same"}
    for id in "1\nrole: admin", "2", "2":
        await publisher.publish(stream, OutboxMessage(id, stream, b"1", BYTES, "key\r\nrole: admin", headers))
    jetstream = (await publisher.connection()).jetstream()
    stored, count = await jetstream.get_msg(stream, 1), (await jetstream.stream_info(stream)).state.messages
    await publisher.close()

    expected = {"Nats-Msg-Id": "1 role: admin", "Content-Type": BYTES, "trace": "a  Nats-Expected-Stream: other", "note": headers["note"]}
    assert (expected, 2) == (stored.headers, count)


async def test_jetstream_takes_a_message_of_exactly_max_payload(nats_server: Server) -> None:
    stream, publisher = await new_stream(nats_server), JetStream(nats_server.url("", ""))
    size = SIZE_MAX - len(f"NATS/1.0\r\nNats-Msg-Id: {token_hex(16)}\r\nContent-Type: {BYTES}\r\n\r\n")
    await publish(publisher, stream, bytes(size))
    with pytest.raises(MessageRejected):
        await publish(publisher, stream, bytes(size + 1))
    await publisher.close()


async def test_a_full_sealed_or_missing_stream_is_an_outage(nats_server: Server) -> None:
    full, sealed = await new_stream(nats_server, max_msgs=1, discard="new"), await new_stream(nats_server)
    publisher = JetStream(nats_server.url("", ""))
    await (await publisher.connection()).jetstream().update_stream(name=sealed, subjects=[sealed], sealed=True)
    await publish(publisher, full)
    for stream, reason in (full, "maximum messages exceeded"), (sealed, "sealed stream"), ("missing", "no JetStream stream"):
        with pytest.raises(Unavailable, match=reason):
            await publish(publisher, stream)
    await publisher.close()


class RestrictedNats(NatsServer):
    def _command(self) -> list[str]:
        user = '{user: app, password: secret, permissions: {publish: {deny: ["orders"]}}}'
        (self.folder / "nats.conf").write_text(f"authorization {{users = [{user}]}}")
        return [*super()._command(), "--config", str(self.folder / "nats.conf")]


async def test_a_wrong_password_or_a_missing_permission_in_nats_is_an_outage() -> None:
    with running(RestrictedNats, token_hex(4)) as server:
        for password, reason in ("wrong", "Authorization Violation"), ("secret", "permissions violation"):
            publisher = JetStream(f"nats://app:{password}@127.0.0.1:{server.port}")
            with pytest.raises(Unavailable, match=reason):
                await publish(publisher, "orders")
            await publisher.close()


# RabbitMQ


class SmallRabbitMQ(RabbitMQServer):
    settings = "max_message_size = 100000\n"


class AlarmedRabbitMQ(RabbitMQServer):
    settings = "disk_free_limit.absolute = 1000000GB\n"


@pytest.fixture(scope="module")
def rabbitmq() -> Iterator[str]:
    with running(SmallRabbitMQ, token_hex(4)) as server:
        yield server.url("", "")


async def new_queue(url: str, arguments: Any = None) -> str:
    async with await aio_pika.connect(url) as connection:
        return (await (await connection.channel()).declare_queue(f"orders{token_hex(4)}", durable=True, arguments=arguments)).name


@on_sqlite
async def test_only_the_bad_messages_become_dead_letters_with_rabbitmq(shop: Connections, rabbitmq: str) -> None:
    queue = await new_queue(rabbitmq)
    good = [(queue, str(number).encode(), {}) for number in range(40)]
    bad = [(queue, bytes(200_000), {}), (queue, b"", {"trace": "x" * 200_000}), (queue, b"", {"CC": "no list"}), ("é" * 200, b"", {})]
    errors = await dead_letter_errors(shop, RabbitMQ(rabbitmq), *good[:20], *bad, *good[20:])
    arrived = set()
    async with await aio_pika.connect(rabbitmq) as connection:
        declared = await (await connection.channel()).get_queue(queue)
        while (message := await declared.get(fail=False, no_ack=True)) is not None:
            arrived.add(message.body)

    assert {body for _, body, _ in good} == arrived
    assert ["MessageRejected"] * len(bad) == [error.partition(":")[0] for error in errors]
    for reason in "larger than", "frame_max", "CC", "routing key":
        assert any(reason in error for error in errors), reason


@on_sqlite
async def test_messages_that_reach_no_queue_become_dead_letters(shop: Connections, rabbitmq: str) -> None:
    assert 3 == len(await dead_letter_errors(shop, RabbitMQ(rabbitmq), *[("nowhere", b"", {})] * 3))


async def test_a_full_queue_is_an_outage(rabbitmq: str) -> None:
    queue, publisher = await new_queue(rabbitmq, {"x-max-length": 1, "x-overflow": "reject-publish"}), RabbitMQ(rabbitmq)
    await publish(publisher, queue)
    with pytest.raises(Unavailable, match=r"basic\.nack"):
        await publish(publisher, queue)
    await publisher.close()


async def test_a_refused_login_or_exchange_in_rabbitmq_is_an_outage(rabbitmq: str) -> None:
    async with await aio_pika.connect(rabbitmq) as connection:
        await (await connection.channel()).declare_exchange("internal", internal=True)
    for publisher in RabbitMQ(rabbitmq.replace(":guest", ":wrong")), RabbitMQ(f"{rabbitmq}other"), RabbitMQ(rabbitmq, exchange="internal"):
        with pytest.raises(Unavailable) as raised:
            await publish(publisher, "orders")
        await publisher.close()
        assert "wrong" not in str(raised.value)


async def test_an_alarm_in_rabbitmq_is_an_outage_and_does_not_block_closing() -> None:
    with running(AlarmedRabbitMQ, token_hex(4)) as server:
        queue, destination = await new_queue(server.url("", "")), Destination(RabbitMQ(server.url("", "")))
        for id in "1", "2":
            with pytest.raises(TimeoutError):
                await destination.publish(OutboxMessage(id, queue, b"1"), timeout_s=1)
        await destination.close()


# Redis


class DebugRedis(RedisServer):
    def _command(self) -> list[str]:
        return [*super()._command(), "--enable-debug-command", "local"]


class ClusterRedis(RedisServer):
    def _command(self) -> list[str]:
        return [*super()._command(), "--cluster-enabled", "yes", "--cluster-port", str(*free_ports(1, self.folder))]


@pytest.fixture
async def redis() -> AsyncIterator[Redis]:
    """An administrator's client of a server that only this test uses."""
    with running(DebugRedis, token_hex(4)) as server:
        async with Redis(host="127.0.0.1", port=server.port) as client:
            yield client


@pytest.fixture
async def streams(redis: Redis) -> AsyncIterator[RedisStreams]:
    publisher = RedisStreams(f"redis://127.0.0.1:{redis.connection_pool.connection_kwargs['port']}")
    yield publisher
    await publisher.close()


@pytest.mark.parametrize(
    ("commands", "reason"),
    [
        (["CONFIG SET maxmemory 1"], "maxmemory"),
        (["CONFIG SET min-replicas-to-write 1"], "NOREPLICAS"),
        (["REPLICAOF 127.0.0.1 {port}"], "read only"),
        (["CONFIG SET replica-serve-stale-data no replica-read-only no", "REPLICAOF 127.0.0.1 {port}"], "MASTER is down"),
        (["CONFIG SET requirepass secret"], "(?i)authenticat"),
        (["ACL SETUSER default -xadd"], "no permissions"),
    ],
    ids=["OOM", "NOREPLICAS", "READONLY", "MASTERDOWN", "NOAUTH", "NOPERM"],
)
async def test_a_redis_that_refuses_writes_is_an_outage(
    redis: Redis, streams: RedisStreams, commands: list[str], reason: str, unused_tcp_port: int
) -> None:
    for command in commands:
        await redis.execute_command(*command.format(port=unused_tcp_port).split())
    with pytest.raises(Unavailable, match=reason):
        await publish(streams, "orders")


async def until_unavailable(streams: RedisStreams, reason: str) -> None:
    async def is_unavailable() -> bool:
        try:
            await publish(streams, "orders")
        except Unavailable as error:
            return reason in str(error)
        return False

    await until(is_unavailable, f"Redis answers with {reason}")


async def test_a_redis_that_cannot_save_is_an_outage(redis: Redis, streams: RedisStreams) -> None:
    await asyncio.to_thread(Path((await redis.config_get("dir"))["dir"], "dump.rdb").mkdir)
    await redis.config_set("save", "3600 1")
    await redis.bgsave()
    await until_unavailable(streams, "MISCONF")
    await redis.config_set("save", "")


async def test_a_redis_that_runs_a_long_script_is_an_outage(redis: Redis, streams: RedisStreams) -> None:
    await redis.config_set("busy-reply-threshold", 10)
    async with Redis(**{name: redis.connection_pool.connection_kwargs[name] for name in ("host", "port")}) as other:
        await other.ping()
        script = asyncio.create_task(other.eval("while true do end", 0))
        await until_unavailable(streams, "BUSY")
        await redis.script_kill()
        with suppress(RedisError):
            await script


async def test_a_redis_that_loads_its_data_is_an_outage(redis: Redis, streams: RedisStreams) -> None:
    await redis.execute_command("DEBUG", "POPULATE", 100_000)
    await redis.execute_command("CONFIG", "SET", "key-load-delay", 1_000, "loading-process-events-interval-bytes", 1_024)
    async with Redis(**{name: redis.connection_pool.connection_kwargs[name] for name in ("host", "port")}) as other:
        reloading = asyncio.create_task(other.execute_command("DEBUG", "RELOAD"))
        await until_unavailable(streams, "loading the dataset")
        await redis.config_set("key-load-delay", 0)
        await reloading


async def test_a_redis_cluster_without_slots_is_an_outage() -> None:
    with running(ClusterRedis, token_hex(4)) as server:
        publisher = RedisStreams(f"redis://127.0.0.1:{server.port}")
        with pytest.raises(Unavailable, match="not served"):
            await publish(publisher, "orders")
        await publisher.close()


async def test_a_connection_to_a_replica_is_not_used_again(redis: Redis, streams: RedisStreams, unused_tcp_port: int) -> None:
    """After a failover behind one address, only a new connection reaches the primary."""
    await publish(streams, "orders")
    before = await (await streams.connection()).client_id()
    await redis.replicaof("127.0.0.1", unused_tcp_port)
    with pytest.raises(Unavailable):
        await publish(streams, "orders")

    assert before != await (await streams.connection()).client_id()


@pytest.mark.parametrize("limit", ["proto-max-bulk-len", "client-query-buffer-limit"])
async def test_redis_rejects_a_message_that_is_too_large(redis: Redis, streams: RedisStreams, limit: str) -> None:
    await redis.config_set(limit, "1mb")
    with pytest.raises(MessageRejected):
        await publish(streams, "orders", bytes(SIZE_MAX), {"trace": "x" * 2 * SIZE_MAX})
    await publish(streams, "orders")


async def test_redis_rejects_a_message_for_a_key_that_is_not_a_stream(redis: Redis, streams: RedisStreams) -> None:
    await redis.set("orders", 1)
    with pytest.raises(MessageRejected, match="WRONGTYPE"):
        await publish(streams, "orders")
