"""The Kafka publisher against librdkafka's mock cluster, with real producers and consumers."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest
from confluent_kafka import KafkaError

from quorate.errors import Unavailable
from quorate.transactions import Coordinator, Kafka, MessageRejected, OutboxMessage
from quorate.transactions.application.outbox.kafka_producer import BatchRejected, KafkaProducer
from quorate.transactions.application.outbox.message import BYTES, SIZE_MAX
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.kafka import INIT_PRODUCER_ID, PRODUCE, MockKafka, consume, kafka_server
from tests.support.transactions.outbox.backlog import backlog, send, until_empty
from tests.support.waiting import PATIENCE_S, until

__all__ = ["kafka_server"]

NewPublisher = Callable[..., Kafka]
SHORT_TIMEOUT = {"delivery.timeout.ms": 500}
FAST_RECONNECT = {"reconnect.backoff.max.ms": 100}
on_sqlite = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


@pytest.fixture
def kafka(kafka_server: MockKafka) -> MockKafka:
    kafka_server.create_topic("orders")
    return kafka_server


@pytest.fixture
async def new_publisher(kafka: MockKafka) -> AsyncIterator[NewPublisher]:
    async with AsyncExitStack() as stack:

        def new(settings: dict[str, object] | None = None) -> Kafka:
            publisher = Kafka(kafka.servers, settings=settings)
            stack.push_async_callback(publisher.close)
            return publisher

        yield new


@pytest.fixture
def producer_count(caplog: pytest.LogCaptureFixture) -> Callable[[], int]:
    """Counts the producers that have been created with the setting `debug=generic`."""
    caplog.set_level(logging.DEBUG, "quorate.kafka")
    return lambda: sum(line.startswith("INIT ") for line in caplog.messages)


async def publish(publisher: Kafka, data: bytes = b"1", topic: str = "orders", key: str | None = None, headers: Any = None) -> None:
    await publisher.publish(topic, OutboxMessage(token_hex(16), topic, data, BYTES, key, headers or {}))


async def publish_eventually(publisher: Kafka, data: bytes = b"1") -> None:
    async def succeeds() -> bool:
        with suppress(Unavailable, MessageRejected):
            await publish(publisher, data)
            return True
        return False

    await until(succeeds, "the message is published")


def stored(kafka: MockKafka, topic: str = "orders") -> list[bytes]:
    return [record.value() for record in consume(kafka.servers, topic)]


def thread_ids() -> set[str]:
    """Includes the threads of librdkafka, which Python does not know."""
    return set(os.listdir("/proc/self/task"))


async def stuck_publish(kafka: MockKafka, publisher: Kafka, data: bytes) -> asyncio.Task[None]:
    """Returns a call whose message librdkafka keeps retrying until the errors are cleared."""
    kafka.fail_produce_requests(*[KafkaError.NOT_ENOUGH_REPLICAS] * 1000)
    count = kafka.request_count(PRODUCE)
    call = asyncio.create_task(publish(publisher, data))
    await until(lambda: kafka.request_count(PRODUCE) > count, "the message has been refused once")
    return call


async def start_outbox(shop: Connections, publisher: Kafka, closing: AsyncExitStack, attempts: int = 3) -> Outbox:
    outbox = Outbox(shop, publisher, RelaySettings(attempts=attempts, lease_s=60, backoff_s_max=0.1))
    await outbox.start()
    closing.push_async_callback(outbox.stop)
    return outbox


# Records


async def test_a_record_has_the_key_the_body_and_the_headers_of_its_message(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    await new_publisher().publish("orders", OutboxMessage("7", "orders", b"", BYTES, "café", {"für": "Zoë", "message-id": "other"}))

    [record] = consume(kafka.servers, "orders")
    assert ("café".encode(), b"") == (record.key(), record.value())  # A null value would be a tombstone.
    assert [("content-type", BYTES.encode()), ("für", "Zoë".encode()), ("message-id", b"7")] == sorted(record.headers())


async def test_a_key_selects_the_same_partition_as_in_a_java_producer(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    hashes = {"21": -973932308, "foobar": -790332482, "a-little-bit-long-string": -985981536, "abc": 479470107}  # Kafka's UtilsTest
    kafka.create_topic("wide", 31)
    publisher = new_publisher()
    for key in hashes:
        await publish(publisher, topic="wide", key=key)

    partitions = {record.key().decode(): record.partition() for record in consume(kafka.servers, "wide")}
    assert {key: (value & 0x7FFFFFFF) % 31 for key, value in hashes.items()} == partitions


async def test_the_largest_body_is_published(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    await publish(new_publisher(), bytes(SIZE_MAX))
    assert [SIZE_MAX] == [len(value) for value in stored(kafka)]


async def test_the_producer_is_idempotent(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    await publish(new_publisher())
    assert 1 == kafka.request_count(INIT_PRODUCER_ID)


# Bad messages


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        ({"topic": "new orders"}, "not a valid Kafka topic"),
        ({"topic": "orders\0"}, "not a valid Kafka topic"),
        ({"topic": ".."}, "not a valid Kafka topic"),
        ({"topic": "o" * 250}, "not a valid Kafka topic"),
        ({"key": "\udc80"}, "the key cannot be encoded"),
        ({"headers": {"count": 7}}, "header 'count' must be a string"),
        ({"headers": {"\udc80": "a"}}, "a header name cannot be encoded"),
        ({"headers": {"trace": "x" * 2 * SIZE_MAX}}, "MSG_SIZE_TOO_LARGE"),
    ],
)
async def test_a_bad_message_is_rejected(kafka: MockKafka, new_publisher: NewPublisher, message: dict[str, Any], reason: str) -> None:
    publisher = new_publisher()
    with pytest.raises(MessageRejected, match=reason):
        await publish(publisher, b"bad", **message)
    await publish(publisher, b"good")
    assert [b"good"] == stored(kafka)


@pytest.mark.parametrize("error", ["MSG_SIZE_TOO_LARGE", "RECORD_LIST_TOO_LARGE", "INVALID_RECORD"])
async def test_a_rejected_batch_is_blamed_only_on_the_message_that_is_also_rejected_alone(
    kafka: MockKafka, new_publisher: NewPublisher, error: str
) -> None:
    publisher = new_publisher({"linger.ms": 5_000, "batch.num.messages": 10, "max.in.flight": 1})
    kafka.fail_produce_requests(*[getattr(KafkaError, error)] * 2)
    results = await asyncio.gather(*(publish(publisher, b"%d" % number) for number in range(10)), return_exceptions=True)

    [rejected] = [result for result in results if result is not None]
    assert MessageRejected is type(rejected) and error in str(rejected)
    assert [b"%d" % number for number in range(10) if results[number] is None] == sorted(stored(kafka))


@pytest.mark.parametrize(
    ("error", "expected"),
    [("UNKNOWN_TOPIC_OR_PART", MessageRejected), ("TOPIC_EXCEPTION", MessageRejected), ("TOPIC_AUTHORIZATION_FAILED", Unavailable)],
)
async def test_the_error_of_a_topic_is_classified_and_ends_when_the_topic_is_fixed(
    kafka: MockKafka, new_publisher: NewPublisher, error: str, expected: type[Exception]
) -> None:
    publisher = new_publisher()
    kafka.set_topic_error("orders", getattr(KafkaError, error))
    for _ in range(2):  # The second attempt is answered from librdkafka's cache.
        with pytest.raises(expected, match="topic 'orders'"):
            await publish(publisher, b"early")
    await publish(publisher, topic="invoices")
    kafka.set_topic_error("orders", KafkaError.NO_ERROR)
    await publish_eventually(publisher, b"late")
    assert [b"late"] == stored(kafka)


def test_only_librdkafka_errors_about_a_record_or_a_missing_topic_blame_the_message() -> None:
    codes = {code for code in vars(KafkaError).values() if isinstance(code, int) and code != KafkaError.NO_ERROR}
    names: dict[type, set[str]] = defaultdict(set)
    for error in map(KafkaError, codes):
        names[type(KafkaProducer({})._classify(error, "orders"))].add(error.name())

    too_large = {"MSG_SIZE_TOO_LARGE", "RECORD_LIST_TOO_LARGE", "INVALID_MSG_SIZE"}
    assert {*too_large, "INVALID_MSG", "INVALID_RECORD", "_INVALID_DIFFERENT_RECORD"} == names.pop(BatchRejected)
    assert {"TOPIC_EXCEPTION", "UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC"} == names.pop(MessageRejected)
    assert [Unavailable] == list(names)
    # An administrator or a corrected clock ends these errors, so they must not produce dead letters.
    assert {"TOPIC_AUTHORIZATION_FAILED", "POLICY_VIOLATION", "INVALID_TIMESTAMP", "UNSUPPORTED_FOR_MESSAGE_FORMAT"} <= names[Unavailable]


# Outages


async def test_unreachable_brokers_are_an_outage_and_are_logged(
    kafka: MockKafka, new_publisher: NewPublisher, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    publisher = new_publisher(SHORT_TIMEOUT | FAST_RECONNECT)
    kafka.take_down()
    with pytest.raises(Unavailable, match=r"timed out.*Connection refused"):
        await publish(publisher, b"early")
    kafka.bring_up()
    await publish_eventually(publisher, b"late")

    assert any(record.name == "quorate.kafka" and "Connection refused" in record.message for record in caplog.records)
    assert "" == capfd.readouterr().err
    assert {b"late"} == set(stored(kafka))


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        ("NOT_ENOUGH_REPLICAS", "too few in-sync replicas"),
        ("NOT_LEADER_FOR_PARTITION", "no leader"),
        ("KAFKA_STORAGE_ERROR", "timed out"),
        ("TOPIC_AUTHORIZATION_FAILED", "authorization failed"),
        ("UNKNOWN", "Unknown broker error"),
    ],
)
async def test_an_error_of_the_broker_is_an_outage(kafka: MockKafka, new_publisher: NewPublisher, error: str, reason: str) -> None:
    publisher = new_publisher(SHORT_TIMEOUT)
    await publish_eventually(publisher)
    kafka.fail_produce_requests(*[getattr(KafkaError, error)] * 1000)
    with pytest.raises(Unavailable, match=reason):
        await publish(publisher)
    kafka.clear_produce_errors()
    await publish_eventually(publisher)


async def test_a_refused_message_is_not_reported_as_published_because_the_next_batch_succeeded(
    kafka: MockKafka, new_publisher: NewPublisher
) -> None:
    """The mock cluster does not check sequence numbers, so it accepts the batches that follow a refused one."""
    publisher = new_publisher({"batch.num.messages": 1})
    await publish(publisher, b"first")
    kafka.delay_responses(200)  # This keeps several batches in flight.
    kafka.fail_produce_requests(KafkaError.NOT_ENOUGH_REPLICAS)
    bodies = [b"refused", b"second", b"third"]
    results = await asyncio.gather(*(publish(publisher, body) for body in bodies), return_exceptions=True)
    kafka.delay_responses(0)

    assert all(result is None or isinstance(result, Unavailable) for result in results)
    assert {b"first", *(body for body, result in zip(bodies, results) if result is None)} == set(stored(kafka))


async def test_a_full_queue_is_an_outage(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    publisher = new_publisher({"queue.buffering.max.messages": 1})
    call = await stuck_publish(kafka, publisher, b"1")
    with pytest.raises(Unavailable, match="is full"):
        await publish(publisher)
    kafka.clear_produce_errors()
    await call


async def test_the_producer_is_replaced_after_a_fatal_error(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    publisher = new_publisher()
    await publish(publisher, b"before")
    kafka.fail_produce_requests(KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER)
    with pytest.raises(Unavailable, match="OUT_OF_ORDER_SEQUENCE_NUMBER"):
        await publish(publisher, b"fatal")
    await publish_eventually(publisher, b"after")
    assert [b"before", b"after"] == stored(kafka)


async def test_the_producer_is_replaced_after_a_timeout(
    kafka: MockKafka, new_publisher: NewPublisher, producer_count: Callable[[], int]
) -> None:
    publisher = new_publisher(SHORT_TIMEOUT | {"debug": "generic"})
    await publish_eventually(publisher)
    kafka.fail_produce_requests(*[KafkaError.NOT_ENOUGH_REPLICAS] * 1000)
    with pytest.raises(Unavailable, match="timed out"):
        await publish(publisher)
    kafka.clear_produce_errors()
    await publish_eventually(publisher)
    assert 2 == producer_count()


async def test_a_producer_that_takes_longer_to_connect_than_the_timeout_is_kept(
    kafka: MockKafka, new_publisher: NewPublisher, producer_count: Callable[[], int]
) -> None:
    kafka.delay_responses(400)  # Connecting takes several round trips, and publishing takes one.
    await publish_eventually(new_publisher({"message.timeout.ms": 600, "debug": "generic"}))
    assert 1 == producer_count()


async def test_a_broker_that_is_down_does_not_hold_up_the_partitions_of_other_brokers(
    kafka: MockKafka, new_publisher: NewPublisher
) -> None:
    kafka.create_topic("invoices")
    kafka.set_leader("invoices", 0, 1)
    kafka.set_leader("orders", 0, 2)
    kafka.take_down(1)
    publisher = new_publisher({"message.timeout.ms": 0} | FAST_RECONNECT)
    waiting = asyncio.create_task(publish(publisher, topic="invoices"))
    await publish(publisher)
    assert not waiting.done()
    kafka.bring_up(1)
    await waiting


OAUTH = {"security.protocol": "sasl_plaintext", "sasl.mechanism": "OAUTHBEARER", "enable.sasl.oauthbearer.unsecure.jwt": True}


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"security.protocol": "sasl_plaintext", "sasl.mechanism": "PLAIN", "sasl.username": "shop", "sasl.password": "hunter2"}, "SASL"),
        ({**OAUTH, "sasl.oauthbearer.config": "principal=shop token=hunter2"}, "redacted"),
        ({"security.protocol": "ssl", "ssl.key.pem": "hunter2", "ssl.key.password": "hunter2"}, "ssl.key.pem"),
        ({"sasl.pasword": "hunter2"}, "No such configuration property"),
    ],
)
async def test_a_failed_login_or_a_wrong_setting_is_an_outage_and_reveals_no_password(
    new_publisher: NewPublisher,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
    settings: dict[str, object],
    reason: str,
) -> None:
    caplog.set_level(logging.DEBUG, "quorate.kafka")
    publisher = new_publisher({**settings, **SHORT_TIMEOUT, "debug": "all"})
    with pytest.raises(Unavailable, match=reason) as raised:
        await publish(publisher)
    await publisher.close()
    assert "hunter2" not in f"{publisher!r} {raised.value!r} {caplog.text} {capfd.readouterr()}"


# Cancellation, closing and processes


async def test_a_cancelled_message_is_not_delivered_after_another_relay_has_published_later_ones(
    kafka: MockKafka, new_publisher: NewPublisher
) -> None:
    first, second = new_publisher({"message.timeout.ms": 0}), new_publisher()
    threads = thread_ids()
    call = await stuck_publish(kafka, first, b"cancelled")
    bystander = asyncio.create_task(publish(first, b"bystander"))
    await asyncio.sleep(0)
    call.cancel()
    with pytest.raises(Unavailable, match="another message was cancelled"):
        await asyncio.wait_for(bystander, PATIENCE_S)
    await until(lambda: thread_ids() <= threads, "the producer has been destroyed")
    kafka.clear_produce_errors()
    await publish(second, b"second")
    await publish(first, b"first")  # If the cancelled message were still queued, it would precede this one.

    assert call.cancelled()
    assert [b"second", b"first"] == stored(kafka)


async def test_a_cancelled_message_is_discarded_even_while_the_producer_cannot_be_destroyed(
    kafka: MockKafka, new_publisher: NewPublisher
) -> None:
    may_return = threading.Event()
    blocked = {"stats_cb": lambda _: may_return.wait(PATIENCE_S), "statistics.interval.ms": 1}
    call = await stuck_publish(kafka, new_publisher(blocked | {"retry.backoff.ms": 1_000}), b"cancelled")
    call.cancel()
    await asyncio.wait([call])
    kafka.clear_produce_errors()
    await publish(new_publisher({"linger.ms": 2_000}), b"later")  # A retry of the cancelled message would arrive first.
    may_return.set()
    assert [b"later"] == stored(kafka)


async def test_closing_fails_the_messages_in_flight_and_ends_all_threads(kafka: MockKafka, new_publisher: NewPublisher) -> None:
    publisher, threads = new_publisher({"message.timeout.ms": 0}), thread_ids()
    call = await stuck_publish(kafka, publisher, b"1")
    await publisher.close()
    with pytest.raises(Unavailable, match="was closed"):
        await call
    await until(lambda: thread_ids() <= threads, "librdkafka's threads have ended")


async def test_a_blocked_producer_blocks_neither_the_event_loop_nor_closing(new_publisher: NewPublisher) -> None:
    is_blocked, may_return, has_returned = threading.Event(), threading.Event(), threading.Event()

    def block(_: str) -> None:
        is_blocked.set()
        may_return.wait(PATIENCE_S)
        has_returned.set()

    publisher, threads = new_publisher({"stats_cb": block, "statistics.interval.ms": 1}), thread_ids()
    call = asyncio.create_task(publish(publisher))
    await until(is_blocked.is_set, "the producer's thread is blocked")
    await publisher.close()
    with suppress(Unavailable):
        await call
    assert not has_returned.is_set()
    may_return.set()
    await until(lambda: thread_ids() <= threads, "librdkafka's threads have ended")


def test_a_publisher_replaces_its_producer_on_one_event_loop_after_another(kafka: MockKafka) -> None:
    publisher = Kafka(kafka.servers)

    async def replace() -> None:
        call = await stuck_publish(kafka, publisher, b"cancelled")
        call.cancel()
        await asyncio.wait([call])
        kafka.clear_produce_errors()
        await asyncio.gather(publish(publisher), publish(publisher))  # The second call waits while the first replaces the producer.
        await publisher.close()

    for _ in range(2):
        asyncio.run(replace())
    assert [b"1"] * 4 == stored(kafka)


@pytest.mark.parametrize(("scenario", "senders"), [("fork", [b"before", b"child", b"after"]), ("gevent", [b"before", b"after"])])
def test_a_program_publishes_and_exits(kafka: MockKafka, scenario: str, senders: list[bytes]) -> None:
    # Python warns about a fork in a process with threads, which one scenario makes on purpose.
    command = [sys.executable, "-Wignore:This process", str(Path(__file__).with_name("kafka_program.py")), scenario, kafka.servers]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True) as program:
        try:
            _, errors = program.communicate(timeout=PATIENCE_S)
        except subprocess.TimeoutExpired:
            os.killpg(program.pid, signal.SIGKILL)
            raise
    assert (0, "") == (program.returncode, errors)
    assert [sender for sender in senders for _ in range(20)] == stored(kafka)


# Through an outbox


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("shop", ["sqlite-aiosqlite", "postgresql-asyncpg"], indirect=True)
async def test_ten_thousand_messages_arrive_in_order_per_key_despite_faults(
    shop: Connections, kafka: MockKafka, new_publisher: NewPublisher, closing: AsyncExitStack
) -> None:
    kafka.create_topic("events", 6)
    sender = Outbox(shop, None, RelaySettings(attempts=3, lease_s=60, backoff_s_max=0.1))
    await sender.start()
    closing.push_async_callback(sender.stop)
    sent = defaultdict(list)
    async with shop.engine.begin() as connection:
        for number in range(10_000):
            key = f"customer{number % 50}"
            sent[key].append(await sender.send(connection, "events", number, key=key))
    transient = [KafkaError.NOT_ENOUGH_REPLICAS, KafkaError._TRANSPORT, KafkaError.UNKNOWN, KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER]
    kafka.fail_produce_requests(*(each for error in transient for each in [*[KafkaError.NO_ERROR] * 40, error]))
    outbox = await start_outbox(shop, new_publisher(FAST_RECONNECT), closing)
    await until(lambda: kafka.request_count(PRODUCE) > 200, "all injected errors have been returned")
    kafka.take_down(1)
    for partition in range(6):
        kafka.set_leader("events", partition, 2 + partition % 2)
    await until_empty(shop)

    arrived = defaultdict(list)
    for record in consume(kafka.servers, "events"):
        ids, id = arrived[record.key().decode()], dict(record.headers())["message-id"].decode()
        if ids[-1:] != [id]:  # A retry may repeat a message, but never after a later message.
            ids.append(id)
    assert sent == arrived
    assert 0 == (await outbox.status()).dead


@on_sqlite
async def test_an_outage_creates_no_dead_letters_and_a_bad_message_does(
    shop: Connections, kafka: MockKafka, new_publisher: NewPublisher, closing: AsyncExitStack
) -> None:
    kafka.take_down()
    outbox = await start_outbox(shop, new_publisher(SHORT_TIMEOUT | FAST_RECONNECT | {"message.max.bytes": 10_000}), closing, attempts=1)
    await send(outbox, shop, 1, "x" * 20_000, 2, key="customer")

    async def has_failed() -> bool:
        return (await outbox.status()).error is not None

    await until(has_failed, "the first attempt has failed")
    assert 3 == await backlog(shop)
    kafka.bring_up()
    await until_empty(shop)

    [letter] = (await outbox.status()).dead_letters
    assert "MSG_SIZE_TOO_LARGE" in str(letter.error)
    assert [b"1", b"2"] == list(dict.fromkeys(stored(kafka)))


async def test_a_consumer_drops_duplicates_with_the_inbox(kafka: MockKafka, new_publisher: NewPublisher, tmp_path: Path) -> None:
    coordinator = Coordinator()
    database = coordinator.database("billing", f"sqlite+aiosqlite:///{tmp_path}/billing.db", mode="local")
    publisher = new_publisher()
    for id in "1", "1", "2":
        await publisher.publish("orders", OutboxMessage(id, "orders", b"7"))

    async with coordinator, database.engine.begin() as connection:
        ids = [dict(record.headers())["message-id"].decode() for record in consume(kafka.servers, "orders")]
        assert [True, False, True] == [await database.is_first_delivery(connection, "billing", id) for id in ids]
