"""The publisher for RabbitMQ. Publisher confirms ensure that the broker has stored a message on disk before the message leaves
the outbox.
"""

from typing import NamedTuple

lazy from aio_pika import DeliveryMode, Message, connect
lazy from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractExchange
lazy from aio_pika.exceptions import (
    AMQPError,
    ChannelInvalidStateError,
    ChannelNotFoundEntity,
    ChannelPreconditionFailed,
    DeliveryError,
    PublishError,
)
lazy from pamqp.header import ContentHeader

from quorate.errors import Unavailable
from quorate.inputs.arguments import require
from quorate.transactions.application.outbox.message import MessageRejected, OutboxMessage
from quorate.transactions.application.outbox.publisher import Broker

ROUTING_KEY_BYTES_MAX = 255
FRAME_OVERHEAD_BYTES = 8
ISOLATED_COUNT_MAX = 10_000
"""The maximum number of ids in the publisher's record of messages that have caused a channel to close.

These messages are published on a dedicated channel. If an id is evicted, that message closes the shared channel one more time.
"""


class Link(NamedTuple):
    connection: "AbstractConnection"  # noqa: UP037 - keeps the import lazy
    channel: "AbstractChannel"  # noqa: UP037 - keeps the import lazy
    exchange: "AbstractExchange"  # noqa: UP037 - keeps the import lazy
    frame_bytes_max: int
    """The negotiated frame_max, where 0 means no limit."""


class RabbitMQ(Broker[Link]):
    """Publishes outbox messages to RabbitMQ, with publisher confirms. It requires the `rabbitmq` extra.

    The topic is used as the routing key. A message that cannot be routed to any queue is rejected.

    Args:
        url: The AMQP URL of the broker.
        exchange: The name of an existing exchange. With the default exchange, the topic is the name of a queue.

    Raises:
        ModuleNotFoundError: If aio-pika is not installed.
    """

    label = "RabbitMQ"
    """The name of the broker in error messages.

    :meta private:
    """
    library = ("aio_pika", "aio-pika", "rabbitmq")
    """The client library's module name, its package name, and the Quorate extra that installs it.

    :meta private:
    """

    def __init__(self, url: str, *, exchange: str = "") -> None:
        super().__init__(url)
        require(isinstance(exchange, str | None), "exchange", "the name of an exchange", exchange)
        self._exchange = exchange
        self._isolated: set[str] = set()

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        """Publishes a persistent message and waits for the broker's confirmation.

        Args:
            topic: The routing key.
            message: The message.

        Raises:
            MessageRejected: If the routing key, the headers or the message is invalid.
            aio_pika.exceptions.PublishError: If the message cannot be routed to any queue. The relay treats this as a rejection.
            Unavailable: If RabbitMQ is unreachable, the exchange does not exist, or a queue is full.
        """
        sent = Message(
            message.data,
            message_id=message.id,
            content_type=message.content_type,
            headers=dict(message.headers),
            delivery_mode=DeliveryMode.PERSISTENT,
        )
        try:
            if message.id in self._isolated or not await self._publish_shared(topic, sent):
                await self._publish_isolated(topic, sent, message.id)
        except DeliveryError as error:
            if self._is_rejection(error):
                raise
            raise Unavailable(f"RabbitMQ refused a message for topic {topic!r} with basic.nack: a queue is full or unavailable") from None
        except ChannelNotFoundEntity as error:
            raise Unavailable(f"RabbitMQ has no exchange {self._exchange!r}: {error}") from None
        except (AMQPError, ChannelInvalidStateError, OSError) as error:
            raise Unavailable(f"RabbitMQ did not confirm the message: {type(error).__name__}: {error}") from None

    async def _publish_shared(self, routing_key: str, sent: Message) -> bool:
        """Publishes on the shared channel, and returns True on success.

        Returns False if RabbitMQ closed the channel. Any of the messages in flight could have caused that.
        """
        link = await self.connection()
        _check(routing_key, sent, link.frame_bytes_max)
        try:
            await link.exchange.publish(sent, routing_key, mandatory=True)
        except ChannelPreconditionFailed:
            return False
        return True

    async def _publish_isolated(self, routing_key: str, sent: Message, id: str) -> None:
        """Publishes on a dedicated channel, so that an error can be attributed to this message and does not affect other messages."""
        if len(self._isolated) >= ISOLATED_COUNT_MAX:
            self._isolated.clear()
        self._isolated.add(id)
        link = await self.connection()
        try:
            async with link.connection.channel(publisher_confirms=True, on_return_raises=True) as channel:
                await (await self._exchange_of(channel)).publish(sent, routing_key, mandatory=True)
        except ChannelPreconditionFailed as error:
            raise MessageRejected(f"RabbitMQ rejected the message: {error}") from None
        self._isolated.discard(id)

    def _is_rejection(self, error: BaseException) -> bool:
        """Returns True if the broker returned the message because it could not be routed to any queue."""
        return isinstance(error, PublishError)

    async def _connect(self) -> Link:
        connection = await connect(self._url)
        channel = await connection.channel(publisher_confirms=True, on_return_raises=True)
        exchange = await self._exchange_of(channel)
        underlying = await channel.get_underlay_channel()
        return Link(connection, channel, exchange, underlying.connection.connection_tune.frame_max)

    async def _exchange_of(self, channel: AbstractChannel) -> AbstractExchange:
        return await channel.get_exchange(self._exchange, ensure=False) if self._exchange else channel.default_exchange

    def _is_lost(self, connection: Link) -> bool:
        return connection.channel.is_closed

    async def _disconnect(self, connection: Link) -> None:
        await connection.connection.close()


def _check(routing_key: str, sent: Message, frame_bytes_max: int) -> None:
    """Rejects a message that cannot be encoded, or whose headers would make RabbitMQ close the shared connection."""
    if (size := len(routing_key.encode())) > ROUTING_KEY_BYTES_MAX:
        raise MessageRejected(f"a routing key must be at most {ROUTING_KEY_BYTES_MAX} bytes in UTF-8, got {size}")
    try:
        size = len(ContentHeader(body_size=len(sent.body), properties=sent.properties).marshal()) + FRAME_OVERHEAD_BYTES
    except (TypeError, ValueError, OverflowError) as error:
        raise MessageRejected(f"the headers cannot be encoded for RabbitMQ: {error}") from None
    if 0 < frame_bytes_max < size:
        raise MessageRejected(f"the headers take {size:,} bytes, but the frame_max of RabbitMQ is {frame_bytes_max:,}")
