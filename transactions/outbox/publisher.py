"""Publishers: where a relay delivers messages, and how their errors are classified.

An error is an outage, which says nothing about the message, or a rejection of the message, or unclassified (see evidence.py).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from typing import Generic, TypeVar

from quorate.errors import Overloaded, Unavailable, Uncertain
from quorate.transactions.actions.functions import THREAD_COUNT_MAX, Function
from quorate.transactions.outbox.message import MessageRejected, OutboxMessage

C = TypeVar("C")

Publish = Callable[[str, OutboxMessage], object]

DISCONNECT_S = 2.0
"""A broker that has stopped reading, as RabbitMQ does during an alarm, never confirms that a connection is closed."""
LATE_CALL_COUNT_MAX = 1_000
"""Synchronous calls whose result is kept after their attempt timed out. If another relay takes the message, it is never read."""


class Publisher(ABC):
    """Base class of publishers that hold a connection. `publish` and `close` may also be plain functions, which run in worker threads."""

    @abstractmethod
    async def publish(self, topic: str, message: OutboxMessage) -> None:
        """Delivers one message, and returns once the receiver has stored it durably.

        Raise ConnectionError, TimeoutError or Unavailable during an outage: the message is retried for as long as that lasts. Raise
        MessageRejected if the message itself is at fault: it becomes a dead letter after the outbox's `attempts`. For any other error,
        the relay decides by whether other messages are published."""

    async def close(self) -> None:  # noqa: B027
        """Called when the relay has stopped. A later `publish` connects again."""

    def _is_rejection(self, error: BaseException) -> bool:
        """Whether an error of the client library means the same as MessageRejected."""
        return False


def is_outage(error: BaseException) -> bool:
    """Whether the error says that the receiver is unavailable, and therefore nothing about the message."""
    return isinstance(error, (Unavailable, Uncertain, Overloaded, ConnectionError, TimeoutError))


class Destination:
    """The application's publisher, of whatever kind, as the relay calls it. Raises BadRequest for a value that cannot be one."""

    def __init__(self, publisher: Publisher | Publish) -> None:
        self._publisher = publisher if isinstance(publisher, Publisher) else None
        publish = publisher.publish if isinstance(publisher, Publisher) else publisher
        self._publish: Function[object] = Function(publish, role="the publisher of an outbox")
        self._free_threads = asyncio.Semaphore(THREAD_COUNT_MAX)
        self._calls: dict[str, asyncio.Task[object]] = {}
        """Calls in worker threads by message id, until an attempt has read their result."""

    async def publish(self, message: OutboxMessage, *, timeout_s: float) -> None:
        """Makes one attempt. A thread cannot be interrupted, so after a timeout the next attempt waits for the same call."""
        async with asyncio.timeout(timeout_s):
            if not self._publish.runs_in_thread and message.id not in self._calls:
                await self._publish(message.topic, message)
                return
            call = self._calls.get(message.id) or await self._start_call(message, timeout_s)
            await asyncio.wait([call])
        self._calls.pop(message.id, None)
        call.result()

    async def _start_call(self, message: OutboxMessage, timeout_s: float) -> asyncio.Task[object]:
        await self._free_threads.acquire()  # A call that waited in the executor's queue instead could begin after its lease has ended.
        if len(self._calls) >= LATE_CALL_COUNT_MAX:
            self._calls = {id: call for id, call in self._calls.items() if not call.done()}
        call = self._calls[message.id] = asyncio.create_task(self._publish.call((message.topic, message), {}, timeout_s=timeout_s))
        call.add_done_callback(self._on_call_ended)
        return call

    def _on_call_ended(self, call: asyncio.Task[object]) -> None:
        self._free_threads.release()
        if not call.cancelled():
            call.exception()  # Keeps asyncio from logging an error that no attempt reads.

    def is_rejection(self, error: BaseException) -> bool:
        return isinstance(error, MessageRejected) or (self._publisher is not None and self._publisher._is_rejection(error))

    async def close(self) -> None:
        """Does not wait for a thread that is still blocked: closing the publisher may be what releases it."""
        for call in self._calls.values():
            call.cancel()
        if self._publisher is not None:
            await Function[None](self._publisher.close, role="the close method of a publisher")()


class Broker(Publisher, Generic[C]):
    """Connects with the first message, and again with the next one after the connection was lost."""

    label: str
    library: tuple[str, str, str]
    """The module, its name, and the extra that brings it."""

    def __init__(self, url: str) -> None:
        module, name, extra = self.library
        if find_spec(module) is None:
            raise ModuleNotFoundError(f'messages to {self.label} need {name}: pip install "quorate[{extra}]"')
        self._url = url
        self._connection: C | None = None
        self._connecting = asyncio.Lock()

    async def connection(self) -> C:
        async with self._connecting:
            if self._connection is not None and self._is_lost(self._connection):
                await self.close()
            if self._connection is None:
                try:
                    self._connection = await self._connect()
                except Exception as error:  # No message is involved yet, so wrong credentials and TLS errors are outages too.
                    raise Unavailable(f"cannot connect to {self.label}: {type(error).__name__}: {error}") from None
            return self._connection

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(Exception):  # what the other end says to a good-bye changes nothing
                async with asyncio.timeout(DISCONNECT_S):
                    await self._disconnect(connection)

    @abstractmethod
    async def _connect(self) -> C: ...

    @abstractmethod
    def _is_lost(self, connection: C) -> bool: ...

    @abstractmethod
    async def _disconnect(self, connection: C) -> None: ...
