"""The publisher for Redis streams."""

import json
from contextlib import suppress

lazy from redis.asyncio import BlockingConnectionPool, Redis
lazy from redis.exceptions import ConnectionError, RedisError
lazy from redis.typing import EncodableT, FieldT

from quorate.errors import Unavailable
from quorate.inputs.arguments import require
from quorate.transactions.application.outbox.message import MessageRejected, OutboxMessage
from quorate.transactions.application.outbox.publisher import Broker

CONNECTIONS_MAX = 8
REJECTIONS = ("WRONGTYPE", "invalid bulk length", "too large to be stored", "exhausted the last possible ID")
"""Substrings of the Redis errors that are caused by one message or by its stream's key.

Every other error indicates a problem with the server, for example OOM, MISCONF, NOREPLICAS, READONLY, LOADING, BUSY, MASTERDOWN,
CLUSTERDOWN, NOAUTH or NOPERM.
"""
ALWAYS_ACCEPTED_BYTES = 1_000_000
"""A message size that every Redis server accepts, because proto-max-bulk-len and client-query-buffer-limit cannot be set below 1 MiB."""


class RedisStreams(Broker["Redis"]):
    """Publishes outbox messages to Redis streams. It requires the `redis` extra.

    The topic is used as the name of the stream. Each entry has the fields `id`, `body`, `content_type` and `headers` (as JSON), and also
    `key` if the message has one.

    Args:
        url: The URL of the Redis server.
        length: The approximate maximum length of a stream, beyond which the oldest entries are removed. None means no limit.

    Raises:
        ModuleNotFoundError: If redis-py is not installed.
    """

    label = "Redis"
    """The name of the broker in error messages.

    :meta private:
    """
    library = ("redis", "redis-py", "redis")
    """The client library's module name, its package name, and the Quorate extra that installs it.

    :meta private:
    """

    def __init__(self, url: str, *, length: int | None = None) -> None:
        super().__init__(url)
        require(length is None or (type(length) is int and length > 0), "length", "a positive integer, or None for no limit", length)
        self._length = length

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        """Appends a message to a stream.

        Args:
            topic: The name of the stream.
            message: The message.

        Raises:
            MessageRejected: If the message is too large, or the key exists and is not a stream.
            Unavailable: If Redis is unreachable or is not accepting writes.
        """
        headers = json.dumps(dict(message.headers))
        entry: dict[FieldT, EncodableT] = {
            "id": message.id,
            "body": message.data,
            "content_type": message.content_type,
            "headers": headers,
        }
        if message.key is not None:
            entry["key"] = message.key
        redis = await self.connection()
        try:
            await redis.xadd(topic, entry, maxlen=self._length)
        except RedisError as error:
            # After a failover only a new connection reaches the primary, and after a protocol error the server closes the old one.
            with suppress(RedisError, OSError):
                await redis.connection_pool.disconnect(inuse_connections=False)
            if any(part in str(error) for part in REJECTIONS):
                raise MessageRejected(f"Redis rejected the message for stream {topic!r}: {error}") from None
            size = len(message.data) + len(headers)
            if isinstance(error, ConnectionError) and size > ALWAYS_ACCEPTED_BYTES and await _is_reachable(redis):
                raise MessageRejected(
                    f"Redis is available, but it closed the connection when it received a message of {size:,} bytes; increase "
                    "its proto-max-bulk-len and client-query-buffer-limit"
                ) from None
            raise Unavailable(f"Redis is not accepting messages: {type(error).__name__}: {error}") from None

    async def _connect(self) -> Redis:
        return Redis.from_pool(BlockingConnectionPool.from_url(self._url, max_connections=CONNECTIONS_MAX, timeout=None))

    def _is_lost(self, connection: Redis) -> bool:
        return False  # The connection pool reconnects automatically.

    async def _disconnect(self, connection: Redis) -> None:
        await connection.aclose()


async def _is_reachable(redis: Redis) -> bool:
    try:
        return bool(await redis.ping())
    except RedisError:
        return False
