"""Chooses the connections on which a lease renewal travels.

A renewal goes to the leader if that connection is clear, and otherwise to any other node, which forwards it (kv/forwarding.py). No search
for the leader precedes it. If no confirmation arrives soon, the renewal is also sent on the next connection, and the first confirmation
counts. Copies are harmless, because they have the same serial number and nonce. The last resort is an ordinary request to the leader.
That has to wait if the leader's status is behind a backlog, so the renewal then passes each backlog on a spare connection.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from quorate.cluster.client.attempts import ConnectionLost, DeadlinePassed, NotSent
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import SWEEP_MS
from quorate.cluster.client.requests import Requests
from quorate.errors import LeaseNotFound, NotLeader, Overloaded, QuorateError, Unavailable, Uncertain

PATIENCE_DIVISOR, PATIENCE_MS_MAX = 4, 1_000
"""A renewal tries the next connection after a quarter of its remaining time, or after the default election timeout if that is shorter."""
IDLE_MS_MIN = 2_000
"""The remaining time from which a background renewal lets the leader delay it, so that it shares a read barrier with others."""
FLUSHED_COUNT_MAX = 8
"""A background renewal is written at once unless more requests are in flight. Many renewals of one client should share a write."""


class Confirmation(NamedTuple):
    """A confirmed renewal. The lease lasts for `ttl_ms` from the time `sent_ms`."""

    sent_ms: int
    ttl_ms: int


class _Attempt(NamedTuple):
    connection: Connection | None
    """The connection of the request, or None for the last resort."""
    sent_ms: int


class _Response(asyncio.Future[object]):
    """A future that wakes its renewal at once. A callback would take another iteration of the event loop, which can be seconds long."""

    __slots__ = ("wake",)
    wake: Callable[[], None]

    def set_result(self, result: object) -> None:
        super().set_result(result)
        self.wake()

    def set_exception(self, exception: type | BaseException) -> None:
        super().set_exception(exception)
        self.wake()


class Renewal:
    """One renewal of a lease. `ownership` is empty, or the serial number and the nonce of a renewal by the lease's owner."""

    __slots__ = ("_attempts", "_bypassed", "_deadline_ms", "_id", "_ownership", "_requests", "_tried", "_woken")

    def __init__(self, requests: Requests, id: int, deadline_ms: int, *ownership: int) -> None:
        self._requests = requests
        self._id = id
        self._deadline_ms = deadline_ms
        self._ownership = ownership
        self._attempts: dict[asyncio.Future[object], _Attempt] = {}
        self._tried: list[Connection | None] = []
        self._bypassed: tuple[Connection, ...] = ()

    async def run(self, *, needed_by_ms: int = 0, is_idle: bool = False) -> Confirmation:
        """Returns the first confirmation. Raises LeaseNotFound if the lease has expired or was revoked.

        `needed_by_ms` is the expiry of the lease if it is known, and `is_idle` is true if no caller waits for the renewal.
        """
        timing, loop, may_forward = self._requests.timing, asyncio.get_running_loop(), True
        try:
            while True:
                now_ms = timing.now_ms()
                self._woken: asyncio.Future[None] = loop.create_future()
                left_ms = (needed_by_ms if now_ms < needed_by_ms < self._deadline_ms else self._deadline_ms) - now_ms
                if left_ms > 0 or not self._tried:
                    self._start_next(now_ms, may_forward, is_idle and left_ms >= IDLE_MS_MIN)
                if not self._attempts:
                    raise self._requests.timeout_error()
                timer = timing.call_later(max(SWEEP_MS, min(left_ms // PATIENCE_DIVISOR, PATIENCE_MS_MAX)), self._wake)
                try:
                    await self._woken
                finally:
                    timer.cancel()
                for response in [each for each in self._attempts if each.done()]:
                    connection, sent_ms = self._attempts.pop(response)
                    if response.cancelled():
                        raise self._requests.network.closed()
                    try:
                        return Confirmation(sent_ms, self._ttl_ms(connection, response.result()))
                    except QuorateError as error:
                        if connection is None or isinstance(error, LeaseNotFound) or not self._may_retry(connection, error):
                            raise
                        may_forward &= not isinstance(error, Overloaded)  # Other nodes must not multiply the user's rate limit.
        finally:
            for response in () if loop.is_closed() else self._attempts:
                response.cancel()
            self._attempts.clear()  # The responses refer to this object.

    def _wake(self, _: object = None) -> None:
        if not self._woken.done():
            self._woken.set_result(None)

    def _start_next(self, now_ms: int, may_forward: bool, is_idle: bool) -> None:
        requests = self._requests
        # The first attempt of an idle renewal has its own timer. Pings and timeout checks would double its cost.
        if (self._tried or not is_idle) and not requests.network.is_sweeping:
            requests.network.begin_sweeping()
        if (connection := self._next_connection() if may_forward else None) is not None:
            response = _Response(loop=self._woken.get_loop())
            response.wake = self._wake
            connection.call("keep_alive", self._parameters(is_idle), self._deadline_ms, response)
            self._attempts[response] = _Attempt(connection, now_ms)
            if is_idle and connection.in_flight <= FLUSHED_COUNT_MAX:
                connection.flush()
        elif None not in self._tried and not self._is_waiting_for_leader():
            self._spawn(self._ask_leader(), _Attempt(None, now_ms))
        elif may_forward and (connection := self._next_congested()) is not None:
            self._bypassed += (connection,)
            self._spawn(self._ask_beside(connection), _Attempt(connection, now_ms))
        else:
            return
        self._tried.append(connection)

    def _parameters(self, is_idle: bool) -> tuple[object, ...]:
        return self._requests.group, self._id, *(self._ownership or (0, 0)), is_idle

    def _spawn(self, request: Coroutine[object, object, object], attempt: _Attempt) -> None:
        task = self._requests.network.tasks.spawn(request)
        task.add_done_callback(self._wake)
        self._attempts[task] = attempt

    def _next_connection(self) -> Connection | None:
        """Returns the best connection that has not been tried, or None if the last resort is better."""
        leader, network, silent = self._requests.leader.connection, self._requests.network, None
        for step in range(1 + len(network.endpoints)):
            connection = network.any_connection() if step else leader
            if connection is None or connection in self._tried:
                continue
            if connection.is_open and not connection.is_congested:
                if not connection.is_silent:
                    return connection
                silent = silent or connection
        return silent

    def _next_congested(self) -> Connection | None:
        """Returns a connection whose backlog has not been passed. The last resort passes that of the leader."""
        excluded = self._requests.leader.connection, *self._bypassed
        responsive = [each.connection for each in self._requests.network.endpoints if each.is_responsive and each.connection]
        return next((each for each in responsive if each.is_congested and each not in excluded), None)

    def _is_waiting_for_leader(self) -> bool:
        """Returns True if the last resort would only repeat a request that is in flight."""
        leader = self._requests.leader.connection
        return leader is not None and not leader.is_congested and any(each.connection is leader for each in self._attempts.values())

    def _ttl_ms(self, connection: Connection | None, reply: object) -> int:
        """Returns the TTL in a response. If the renewal has not taken the direct path, the client now has time to look for it."""
        leader = self._requests.leader
        if type(reply) is list and reply and connection is not None:
            reply = reply[0]
            leader.refused(connection)
        if leader.connection is None:
            leader.search()
        return reply if type(reply) is int else 0

    def _may_retry(self, connection: Connection, error: QuorateError) -> bool:
        """Notes a failed attempt. Only the leader can refuse a renewal for good, because another node's state may be outdated."""
        is_final = connection is self._requests.leader.connection and not isinstance(error, Overloaded)
        if isinstance(error, NotLeader | Unavailable | Uncertain):
            if not isinstance(error, DeadlinePassed):
                self._requests.leader.refused(connection, error)
            return True
        return not is_final

    async def _ask_beside(self, congested: Connection) -> object:
        requests = self._requests
        if (spare := await requests.network.spare_for(congested, self._deadline_ms)) is None:
            raise NotSent
        return await requests.send(spare, "keep_alive", self._parameters(False), self._deadline_ms)

    async def _ask_leader(self) -> object:
        requests = self._requests
        try:
            return await requests.to_leader("keep_alive", (requests.group, self._id, *self._ownership), self._deadline_ms, is_urgent=True)
        except DeadlinePassed, ConnectionLost, NotSent:
            raise requests.timeout_error() from None
