"""Publishers, through which a relay delivers messages, and the classification of their errors.

An error is either an outage, a rejection of the message, or unclassified (see evidence.py). An outage implies nothing about the message.
"""

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec

from quorate import tracing
from quorate.errors import BadRequest, Overloaded, Unavailable, Uncertain
from quorate.forks import call_in_forked_child
from quorate.inputs.arguments import require
from quorate.transactions.application.actions.functions import THREAD_COUNT_MAX, Function, as_function
from quorate.transactions.application.outbox.message import MessageRejected, OutboxMessage

Publish = Callable[[str, OutboxMessage], object]

DISCONNECT_TIMEOUT_S = 2.0
"""The timeout for closing a connection.

A broker that has stopped reading from its socket never confirms the close. RabbitMQ does this during a resource alarm, for example.
"""
LATE_CALL_COUNT_MAX = 1_000
"""The maximum number of synchronous `publish` calls that are still tracked after they have timed out. A later attempt can use the result of
a tracked call.

The limit is needed because a result is never read if another relay takes over the message.
"""
TLS_SCHEMES = {"amqp": "amqps", "nats": "tls", "ws": "wss", "redis": "rediss"}
IGNORED_TLS = re.compile(
    rf"(?i)\b(?P<scheme>{'|'.join(TLS_SCHEMES)})://.*[?&](?P<name>(?:ssl|tls)\w*|ca(?:file|path|data)|certfile)=(?!(?:0|false)\b)"
)
"""Matches a URL that has a TLS parameter, but a scheme with which the client libraries ignore it."""


class Publisher(ABC):
    """The base class for publishers that hold a connection to a broker.

    A subclass may define `publish` and `close` as synchronous functions, which then run in worker threads.

    Example:
        ```python
        class Webhook(Publisher):
            async def publish(self, topic: str, message: OutboxMessage) -> None:
                response = await http.post(f"https://example.com/{topic}", content=message.data)
                response.raise_for_status()
        ```
    """

    @abstractmethod
    async def publish(self, topic: str, message: OutboxMessage) -> None:
        """Delivers one message, and returns once the receiver has stored it durably.

        The type of the exception determines how a failure is handled. For a type that is not listed below, the relay infers the cause from
        whether other messages can be published.

        Args:
            topic: The topic of the message.
            message: The message.

        Raises:
            Unavailable: During an outage. The message is retried for as long as the outage lasts. `ConnectionError` and `TimeoutError` have
                the same effect.
            MessageRejected: If the message itself is invalid. It becomes a dead letter once it has used up the outbox's `attempts` limit.
        """

    async def close(self) -> None:  # noqa: B027
        """Closes the connection after the relay has stopped. A later call of `publish` must reconnect."""

    def _is_rejection(self, error: BaseException) -> bool:
        """Returns True if an error of the client library is equivalent to MessageRejected."""
        return False


def is_outage(error: BaseException) -> bool:
    """Returns True if the error means that the receiver is unavailable. Such an error says nothing about the validity of the message."""
    return isinstance(error, (Unavailable, Uncertain, Overloaded, ConnectionError, TimeoutError))


class Destination:
    """Adapts a Publisher or a plain function for the relay. The constructor raises BadRequest for any other value."""

    def __init__(self, publisher: Publisher | Publish) -> None:
        self._publisher = publisher if isinstance(publisher, Publisher) else None
        publish = publisher.publish if isinstance(publisher, Publisher) else publisher
        self._publish: Function[object] = as_function(publish, role="the publisher of an outbox")
        declared = getattr(publisher, "declared", publisher)  # The synchronous API wraps the application's publisher.
        require(not (isinstance(declared, type) and issubclass(declared, Publisher)), "publisher", "an instance, not a class", declared)
        self._system = declared.label.lower() if isinstance(declared, Broker) else "quorate"
        self._free_threads = asyncio.Semaphore(THREAD_COUNT_MAX)
        self._calls: dict[str, asyncio.Task[object]] = {}
        """The `publish` calls that run in worker threads, keyed by message id. A call is kept until an attempt has read its result."""

    async def publish(self, message: OutboxMessage, *, timeout_s: float) -> None:
        """Makes one attempt to publish a message.

        A worker thread cannot be interrupted. If a synchronous call times out, the next attempt therefore waits for that call instead of
        starting another.
        """
        with tracing.message_span("send", message.topic, message.id, message.headers, system=self._system):
            async with asyncio.timeout(timeout_s):
                if not self._publish.runs_in_thread and message.id not in self._calls:
                    await self._publish(message.topic, message)
                    return
                call = self._calls.get(message.id) or await self._start_call(message, timeout_s)
                await asyncio.wait([call])
            self._calls.pop(message.id, None)
            call.result()

    async def _start_call(self, message: OutboxMessage, timeout_s: float) -> asyncio.Task[object]:
        await self._free_threads.acquire()  # A call that waited in the executor's queue instead could start after its lease had expired.
        if len(self._calls) >= LATE_CALL_COUNT_MAX:
            self._calls = {id: call for id, call in self._calls.items() if not call.done()}
        work = self._publish.call((message.topic, message), {}, timeout_s=timeout_s)
        call = self._calls[message.id] = asyncio.create_task(work, eager_start=True)
        call.add_done_callback(self._on_call_ended)
        return call

    def _on_call_ended(self, call: asyncio.Task[object]) -> None:
        self._free_threads.release()
        if not call.cancelled():
            call.exception()  # This stops asyncio from logging an error that no attempt reads.

    def is_rejection(self, error: BaseException) -> bool:
        return isinstance(error, MessageRejected) or (self._publisher is not None and self._publisher._is_rejection(error))  # noqa: SLF001

    async def close(self) -> None:
        """Closes the publisher without waiting for blocked threads, because those threads might not return until the publisher
        is closed.
        """
        for call in self._calls.values():
            call.cancel()
        if self._publisher is not None:
            close: Function[None] = as_function(self._publisher.close, role="the close method of a publisher")
            await close()


class Broker[C](Publisher):
    """A publisher that connects on the first message, and reconnects on the next message after the connection is lost."""

    label: str
    library: tuple[str, str, str]
    """The client library's module name, its package name, and the Quorate extra that installs it."""

    def __init__(self, url: str) -> None:
        module, name, extra = self.library
        if find_spec(module) is None:
            raise ModuleNotFoundError(
                f'publishing to {self.label} requires {name}; install Quorate with the "{extra}" extra: run pip install '
                f"'.[{extra}]' in its source directory"
            )
        # The client libraries also accept lists and URL objects. The error omits the value, which may contain a password.
        require(not isinstance(url, bytes | int | float | dict), f"the URL of {self.label}", "a string", type(url))
        require(bool(url), f"the URL of {self.label}", "given", url)
        if found := IGNORED_TLS.search(str(url)):
            raise BadRequest(
                f"the URL of {self.label} has the parameter {found['name']}, but {found['scheme']}:// sends the password without TLS; "
                f"start the URL with {TLS_SCHEMES[found['scheme'].lower()]}://, or remove the parameter"
            )
        self._url = url
        self._connection: C | None = None
        self._connecting = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._inherited: list[C | None] = []
        """The connections of parent processes. They are kept referenced, because finalizing one could close it for its owner, or hang."""
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        self._inherited.append(self._connection)
        self._connection = self._loop = None

    async def connection(self) -> C:
        """Returns the open connection, and connects first if necessary.

        :meta private:
        """
        if (loop := asyncio.get_running_loop()) is not self._loop:  # A lock is bound to one event loop.
            self._loop, self._connecting = loop, asyncio.Lock()
        async with self._connecting:
            if self._connection is not None and self._is_lost(self._connection):
                await self.close()
            if self._connection is None:
                try:
                    self._connection = await self._connect()
                except Exception as error:  # No message is involved yet, so wrong credentials and TLS errors also count as outages.
                    raise Unavailable(f"cannot connect to {self.label}: {type(error).__name__}: {error}") from None
            return self._connection

    async def close(self) -> None:
        """Closes the connection. The next call of `publish` reconnects."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(Exception):  # An error while disconnecting is irrelevant.
                async with asyncio.timeout(DISCONNECT_TIMEOUT_S):
                    await self._disconnect(connection)

    @abstractmethod
    async def _connect(self) -> C: ...

    @abstractmethod
    def _is_lost(self, connection: C) -> bool: ...

    @abstractmethod
    async def _disconnect(self, connection: C) -> None: ...
