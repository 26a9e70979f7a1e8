"""Messages to RabbitMQ, with publisher confirms: the broker has them on disk before they leave the table."""

from typing import TYPE_CHECKING, NamedTuple

from quorate.errors import Unavailable
from quorate.transactions.outbox.message import MessageRejected, OutboxMessage
from quorate.transactions.outbox.publisher import Broker

if TYPE_CHECKING:
    from aio_pika import Message
    from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractExchange

ROUTING_KEY_BYTES_MAX = 255
FRAME_OVERHEAD_BYTES = 8
ISOLATED_COUNT_MAX = 10_000
"""Ids of messages that have closed a channel. A forgotten one closes the shared channel once more."""


class Link(NamedTuple):
    connection: "AbstractConnection"
    channel: "AbstractChannel"
    exchange: "AbstractExchange"
    frame_bytes_max: int
    """The negotiated frame_max; 0 means no limit."""


class RabbitMQ(Broker[Link]):
    """The topic is the routing key; without an exchange it is the name of a queue. A message that reaches no queue is refused."""

    label = "RabbitMQ"
    library = ("aio_pika", "aio-pika", "rabbitmq")

    def __init__(self, url: str, *, exchange: str = "") -> None:
        super().__init__(url)
        self._exchange = exchange
        self._isolated: set[str] = set()

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        from aio_pika import DeliveryMode, Message
        from aio_pika.exceptions import AMQPError, ChannelInvalidStateError, ChannelNotFoundEntity, DeliveryError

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
            raise Unavailable(f"RabbitMQ answered {topic!r} with basic.nack: a queue is full or unavailable") from None
        except ChannelNotFoundEntity as error:
            raise Unavailable(f"RabbitMQ has no exchange {self._exchange!r}: {error}") from None
        except (AMQPError, ChannelInvalidStateError, OSError) as error:
            raise Unavailable(f"RabbitMQ did not confirm the message: {type(error).__name__}: {error}") from None

    async def _publish_shared(self, routing_key: str, sent: "Message") -> bool:
        """Returns False if RabbitMQ closed the channel because of a message, which may be any of those in flight."""
        from aio_pika.exceptions import ChannelPreconditionFailed

        link = await self.connection()
        _check(routing_key, sent, link.frame_bytes_max)
        try:
            await link.exchange.publish(sent, routing_key, mandatory=True)
        except ChannelPreconditionFailed:
            return False
        return True

    async def _publish_isolated(self, routing_key: str, sent: "Message", id: str) -> None:
        """Publishes on a channel of its own, where an error can only be caused by this message and disturbs no other."""
        from aio_pika.exceptions import ChannelPreconditionFailed

        if len(self._isolated) >= ISOLATED_COUNT_MAX:
            self._isolated.clear()
        self._isolated.add(id)
        link = await self.connection()
        try:
            async with link.connection.channel(publisher_confirms=True, on_return_raises=True) as channel:
                await (await self._exchange_of(channel)).publish(sent, routing_key, mandatory=True)
        except ChannelPreconditionFailed as error:
            raise MessageRejected(f"RabbitMQ rejects the message: {error}") from None
        self._isolated.discard(id)

    def _is_rejection(self, error: BaseException) -> bool:
        """True for a message that was returned because it reached no queue."""
        from aio_pika.exceptions import PublishError

        return isinstance(error, PublishError)

    async def _connect(self) -> Link:
        from aio_pika import connect

        connection = await connect(self._url)
        channel = await connection.channel(publisher_confirms=True, on_return_raises=True)
        exchange = await self._exchange_of(channel)
        underlying = await channel.get_underlay_channel()
        return Link(connection, channel, exchange, underlying.connection.connection_tune.frame_max)

    async def _exchange_of(self, channel: "AbstractChannel") -> "AbstractExchange":
        return await channel.get_exchange(self._exchange, ensure=False) if self._exchange else channel.default_exchange

    def _is_lost(self, connection: Link) -> bool:
        return connection.channel.is_closed

    async def _disconnect(self, connection: Link) -> None:
        await connection.connection.close()


def _check(routing_key: str, sent: "Message", frame_bytes_max: int) -> None:
    """Rejects what cannot be encoded, and headers that RabbitMQ would answer by closing the connection that all messages share."""
    from pamqp.header import ContentHeader

    if (size := len(routing_key.encode())) > ROUTING_KEY_BYTES_MAX:
        raise MessageRejected(f"a routing key has at most {ROUTING_KEY_BYTES_MAX} bytes in UTF-8, got {size}")
    try:
        size = len(ContentHeader(body_size=len(sent.body), properties=sent.properties).marshal()) + FRAME_OVERHEAD_BYTES
    except (TypeError, ValueError, OverflowError) as error:
        raise MessageRejected(f"the headers cannot be encoded for RabbitMQ: {error}") from None
    if 0 < frame_bytes_max < size:
        raise MessageRejected(f"the headers take {size:,} bytes, but the frame_max of RabbitMQ is {frame_bytes_max:,}")
