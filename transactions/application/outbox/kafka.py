"""The publisher for Kafka. A message leaves the outbox only after all in-sync replicas of its partition have acknowledged it."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from quorate.transactions.application.outbox.kafka_producer import BatchRejected, KafkaProducer, Record
from quorate.transactions.application.outbox.kafka_settings import producer_settings
from quorate.transactions.application.outbox.message import MessageRejected, OutboxMessage
from quorate.transactions.application.outbox.publisher import Broker

TOPIC_NAME = re.compile(r"(?!\.\.?$)[a-zA-Z0-9._-]{1,249}")


class Producers(NamedTuple):
    batching: KafkaProducer
    isolating: KafkaProducer
    """Sends each message in a batch of its own, so that a rejection can be attributed to it. It starts at the first rejected batch."""


class Kafka(Broker[Producers]):
    """Publishes outbox messages to Kafka, with an idempotent producer and `acks=all`. It requires the `kafka` extra.

    The message's key becomes the record's key, which selects the same partition as it does in a Java producer. The record has the message's
    headers, and also the headers `message-id` and `content-type`. librdkafka logs to the Python logger `quorate.kafka`.

    The publisher starts no thread and opens no connection before the first message. A forked child process creates its own producer.

    Args:
        servers: The bootstrap servers, such as `kafka1:9092,kafka2:9092`.
        settings: Further settings for `confluent_kafka.Producer`, such as `security.protocol` and `sasl.password`.

    Raises:
        BadRequest: If `servers` is empty or contains credentials, or if a setting would break the delivery guarantees, as `acks=1` would.
        ModuleNotFoundError: If confluent-kafka is not installed.
    """

    label = "Kafka"
    """The name of the broker in error messages.

    :meta private:
    """
    library = ("confluent_kafka", "confluent-kafka", "kafka")
    """The client library's module name, its package name, and the Quorate extra that installs it.

    :meta private:
    """

    def __init__(self, servers: str, *, settings: Mapping[str, object] | None = None) -> None:
        super().__init__(servers)
        self._settings = producer_settings(servers, settings or {})

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        """Publishes a message and waits until all in-sync replicas have acknowledged it.

        Cancelling the call discards the message unless it has already been sent. Concurrent calls then raise `Unavailable`.

        Args:
            topic: The Kafka topic.
            message: The message.

        Raises:
            MessageRejected: If the topic is invalid or does not exist, the message is too large, a header is invalid, or the broker
                rejects the record.
            Unavailable: If Kafka is unreachable, refuses the credentials or has too few in-sync replicas, or if the producer has failed.
                The next call replaces a failed producer.
        """
        record = _record(topic, message)
        producers = await self.connection()
        try:
            await producers.batching.send(record)
        except BatchRejected:
            try:
                await producers.isolating.send(record)
            except BatchRejected as error:
                raise MessageRejected(str(error)) from None

    async def _connect(self) -> Producers:
        return Producers(KafkaProducer(self._settings), KafkaProducer({**self._settings, "batch.num.messages": 1}))

    def _is_lost(self, connection: Producers) -> bool:
        return any(producer.is_stopped for producer in connection)

    async def _disconnect(self, connection: Producers) -> None:
        for producer in connection:
            producer.stop("the Kafka producer was closed")
        for producer in connection:
            await producer.wait_until_destroyed()


def _record(topic: str, message: OutboxMessage) -> Record:
    """Converts a message to a Kafka record. Raises MessageRejected if Kafka cannot represent the message."""
    if not TOPIC_NAME.fullmatch(topic):
        raise MessageRejected(f"{topic!r} is not a valid Kafka topic; use 1 to 249 ASCII letters, digits, periods, underscores and hyphens")
    headers: dict[str, object] = {**message.headers, "message-id": message.id, "content-type": message.content_type}
    return Record(
        topic,
        None if message.key is None else _encode("the key", message.key),
        message.data,
        [(_encode("a header name", name).decode(), _encode(f"header {name!r}", value)) for name, value in headers.items()],
    )


def _encode(what: str, value: object) -> bytes:
    if not isinstance(value, str):
        raise MessageRejected(f"{what} must be a string for Kafka, got {value!r:.80}")
    try:
        return value.encode()
    except UnicodeEncodeError as error:
        raise MessageRejected(f"{what} cannot be encoded for Kafka: {error}") from None
