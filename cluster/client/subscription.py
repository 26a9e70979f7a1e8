"""Notifications of a service: what the leader's node sends unasked, once a method of the service was called for it.

The rule: never a silent gap. A subscription belongs to one connection to one leader. When that connection is lost, or the node leads no
longer, the reader gets an error and subscribes anew; whether something was missed meanwhile only the service knows.
"""

import asyncio
from collections import deque
from types import TracebackType

from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import Endpoint
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.status import decode_status
from quorate.errors import BadRequest, Overloaded, QuorateError, Unavailable, Uncertain

WAITING_MAX = 10_000
"""Notifications that wait for a slow reader."""
QUIET_MS = 1_500
"""After so long without one, the node is asked whether it still leads: a node that is cut off sends nothing."""


class Subscription:
    """`async with` begins and ends it; iterate over it for the parameters of each notification."""

    def __init__(self, requests: Requests, method: str, params: tuple[object, ...], end: str, timeout_ms: int) -> None:
        self._requests = requests
        self._network = requests.network
        self._method = method
        self._params = params
        self._end = end
        self._timeout_ms = timeout_ms
        self._connection: Connection | None = None
        self._id = 0
        self._waiting: deque[list[object]] = deque()
        self._failure: QuorateError | None = None
        self._arrived = asyncio.Event()
        self.reply: object = None
        """What the method answered."""

    async def __aenter__(self) -> "Subscription":
        self._network.on_notification.append(self._on_notification)
        self._network.on_lost.append(self._on_lost)
        try:
            await self._begin(self._requests.timing.now_ms() + self._timeout_ms)
        except BaseException:
            self._close()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._close()

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> list[object]:
        """The next one, however long that takes. Unavailable when the node that sends them is lost or leads no longer."""
        while not self._waiting:
            if self._failure is not None:
                raise self._failure
            self._arrived.clear()
            timer = self._requests.timing.call_later(QUIET_MS, self._arrived.set)
            try:
                await self._arrived.wait()
            finally:
                timer.cancel()
            if not self._waiting and self._failure is None:
                await self._check_leader()
        return self._waiting.popleft()

    async def _begin(self, deadline_ms: int) -> None:
        """Repeated as often as need be: a subscription that may have begun is ended before the next attempt."""
        attempt = 0
        while True:
            try:
                self._connection = await self._requests.leader.wait(deadline_ms)
                self._id = next(self._network.watch_ids)
                self._failure = None
                # Notifications may follow the reply in the same packet.
                self.reply = await self._requests.send(self._connection, self._method, (self._id, *self._params), deadline_ms)
                return
            except QuorateError as error:
                connection = self._connection
                self._leave()
                try:
                    await self._requests.prepare_retry(error, connection, attempt, deadline_ms)
                except Uncertain:
                    raise self._requests.no_answer() from None
            attempt += 1

    async def _check_leader(self) -> None:
        connection = self._connection
        if connection is None:
            raise BadRequest("a subscription is read inside its `async with` block")
        deadline_ms = self._requests.timing.now_ms() + QUIET_MS
        try:
            reply = await self._requests.send(connection, "status_of", (self._requests.group,), deadline_ms)
            group = decode_status(reply).groups.get(self._requests.group)
            leads = group is not None and group.role == "leader"
        except QuorateError:
            leads = False
        if not leads:
            self._fail(Unavailable(f"{connection.peer_name} does not lead any more, and may have sent less than there was; subscribe anew"))

    def _on_notification(self, connection: Connection, method: str, params: list[object]) -> None:
        if connection is not self._connection or method != self._method or not params or params[0] != self._id or self._failure is not None:
            return
        if len(self._waiting) >= WAITING_MAX:
            self._fail(Overloaded(f"{WAITING_MAX} notifications of {self._method} wait to be read; read faster, and subscribe anew"))
            return
        self._waiting.append(params[1:])
        self._arrived.set()

    def _on_lost(self, endpoint: Endpoint, connection: Connection) -> None:
        if connection is self._connection:
            self._fail(Unavailable(f"the connection to {endpoint}, which sent the notifications, is lost; subscribe anew"))

    def _fail(self, error: QuorateError) -> None:
        """Once what has arrived is read."""
        self._failure = self._failure or error
        self._arrived.set()

    def _leave(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.notify(self._end, (self._id,))

    def _close(self) -> None:
        self._leave()
        self._network.on_notification.remove(self._on_notification)
        self._network.on_lost.remove(self._on_lost)
