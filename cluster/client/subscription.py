"""Subscriptions to the notifications that a service sends from the leader.

Notifications are never dropped silently. A subscription is bound to one connection to one leader. If that connection is lost or the node
loses leadership, the reader gets an error and must subscribe again. Only the service can determine whether anything was missed.
"""

import asyncio
from collections import deque
from types import TracebackType

from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import Endpoint
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.status import decode_status
from quorate.errors import BadRequest, Overloaded, QuorateError, Unavailable, Uncertain

BUFFERED_MAX = 10_000
"""The maximum number of notifications that are buffered for a slow reader."""
LEADER_CHECK_MS = 1_500
"""How long the client waits without a notification before it checks that the node is still the leader. The check is needed because a
partitioned node sends nothing.
"""
LEADER_CHECK_MS_MAX = 30_000
"""The timeout of that check. It is long, because subscribing again would add to the load of a busy leader. Pings detect a dead one."""
PAUSE_FACTOR, PAUSE_MS_MAX = 20, 10_000
"""After a slow check, the next one waits this many times as long, up to the limit, so that many subscribers cannot saturate the leader."""


class Subscription:
    """A stream of notifications from a service, returned by `Client.subscribe`.

    Entering the `async with` block starts the subscription, and exiting the block ends it. Iteration yields the parameters of each
    notification as a list, without the subscription ID.

    Iteration raises `Unavailable` if the connection is lost or the node is no longer the leader. It raises `Overloaded` if more than 10,000
    notifications are unread. In both cases, notifications may have been missed, and you must subscribe again.
    """

    def __init__(self, requests: Requests, method: str, params: tuple[object, ...], end: str, timeout_ms: int) -> None:
        self._requests = requests
        self._network = requests.network
        self._method = method
        self._params = params
        self._end = end
        self._timeout_ms = timeout_ms
        self._connection: Connection | None = None
        self._id = 0
        self._pause_ms = LEADER_CHECK_MS
        self._buffer: deque[list[object]] = deque()
        self._failure: QuorateError | None = None
        self._arrived = asyncio.Event()
        self.reply: object = None
        """The result of the method that started the subscription."""

    async def __aenter__(self) -> Subscription:
        self._network.on_notification.append(self._on_notification)
        self._network.on_lost.append(self._on_lost)
        self._requests.leader.relays.users.append(self._uses)
        try:
            await self._begin(self._requests.timing.now_ms() + self._timeout_ms)
        except BaseException:
            self._close()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._close()

    def __aiter__(self) -> Subscription:
        return self

    async def __anext__(self) -> list[object]:
        """Waits for the next notification, without a timeout. Raises Unavailable if the node is disconnected or is no longer the leader."""
        while not self._buffer:
            if self._failure is not None:
                raise self._failure
            self._arrived.clear()
            timer = self._requests.timing.call_later(self._pause_ms, self._arrived.set)
            try:
                await self._arrived.wait()
            finally:
                timer.cancel()
            if not self._buffer and self._failure is None:
                await self._check_leader()
        return self._buffer.popleft()

    @property
    def _has_buffered(self) -> bool:
        """True if the next notification has arrived. `quorate.sync` takes such notifications in one batch."""
        return bool(self._buffer)

    async def _begin(self, deadline_ms: int) -> None:
        """Starts the subscription, with retries. A failed attempt might still have created a subscription on the node, so that subscription
        is cancelled before the next attempt.
        """
        attempt = 0
        while True:
            try:
                self._connection = await self._requests.leader.wait(deadline_ms)
                self._id = next(self._network.watch_ids)
                self._failure = None
                # Notifications can arrive in the same packet as the response.
                self.reply = await self._requests.send(self._connection, self._method, (self._id, *self._params), deadline_ms)
                return
            except QuorateError as error:
                connection = self._connection
                self._unsubscribe()
                try:
                    await self._requests.prepare_retry(error, connection, attempt, deadline_ms)
                except Uncertain:
                    raise self._requests.timeout_error() from None
            attempt += 1

    async def _check_leader(self) -> None:
        connection = self._connection
        if connection is None:
            raise BadRequest("a subscription can only be iterated inside its `async with` block")
        sent_ms = self._requests.timing.now_ms()
        try:
            reply = await self._requests.send(connection, "status_of", (self._requests.group,), sent_ms + LEADER_CHECK_MS_MAX)
            self._pause_ms = min(max(LEADER_CHECK_MS, PAUSE_FACTOR * (self._requests.timing.now_ms() - sent_ms)), PAUSE_MS_MAX)
            group = decode_status(reply).groups.get(self._requests.group)
            leads = group is not None and group.role == "leader"
        except QuorateError:
            leads = False
        if not leads:
            self._fail(
                Unavailable(f"{connection.peer_name} is no longer the leader, and notifications may have been missed; subscribe again")
            )

    def _on_notification(self, connection: Connection, method: str, params: list[object]) -> None:
        if connection is not self._connection or method != self._method or not params or params[0] != self._id or self._failure is not None:
            return
        if len(self._buffer) >= BUFFERED_MAX:
            self._fail(Overloaded(f"{BUFFERED_MAX} notifications from {self._method} are unread; subscribe again and read them faster"))
            return
        self._buffer.append(params[1:])
        self._arrived.set()

    def _uses(self, connection: Connection) -> bool:
        return connection is self._connection

    def _on_lost(self, endpoint: Endpoint, connection: Connection) -> None:
        if connection is self._connection:
            self._fail(Unavailable(f"lost the connection to {endpoint}, which was sending the notifications; subscribe again"))

    def _fail(self, error: QuorateError) -> None:
        """Records an error to raise after the buffered notifications have been read."""
        self._failure = self._failure or error
        self._arrived.set()

    def _unsubscribe(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.notify(self._end, (self._id,))

    def _close(self) -> None:
        self._unsubscribe()
        self._network.on_notification.remove(self._on_notification)
        self._network.on_lost.remove(self._on_lost)
        self._requests.leader.relays.users.remove(self._uses)
