"""The client side of queue_heads.py: one subscription for all locks on a lease, open while any of them has to wait.

Every expected key gets an answer. False is always a safe answer, because the waiter then reads and watches the queue itself.
"""

import asyncio
from contextlib import suppress

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import Cancellable
from quorate.cluster.wire.errors import NotLeader, QuorateError, Unavailable
from quorate.primitives.places.place import ANNOUNCE, SUBSCRIBE, UNSUBSCRIBE

IDLE_MS = 1_000
"""The subscription ends after this long without a waiter. Until then, waiting for a contended lock needs no further request."""


class HeadSubscription:
    """Receives the leader's notifications about the lock keys of one lease."""

    def __init__(self, client: Client, lease: int) -> None:
        self._client = client
        self._lease = lease
        self._loop = asyncio.get_running_loop()
        self._expected: dict[bytes, asyncio.Future[bool]] = {}
        self._waiting_count = 0
        self._has_waited = False
        """Whether a task has waited since the last check for idleness."""
        self._reading: asyncio.Task[None] | None = None
        self._timer: Cancellable | None = None

    def expect(self, key: bytes) -> None:
        """Register a key before it is written, since its notification may arrive with the write's reply. Call `forget` afterwards."""
        self._expected[key] = self._loop.create_future()

    def forget(self, key: bytes) -> None:
        self._expected.pop(key, None)

    async def until_first(self, key: bytes) -> bool:
        """Wait until the key is first in its queue. Returns False if the leader will not report that: the key was deleted or not yet
        committed, or the subscription was refused, as it is by older nodes."""
        self._has_waited = True
        if self._reading is None:
            self._reading = self._client.background.start(self._read())
            self._timer = self._client.timing.call_later(IDLE_MS, self._end_if_idle)
        self._waiting_count += 1
        try:
            return await self._expected[key]
        finally:
            self._waiting_count -= 1

    def announce(self, key: bytes) -> None:
        """Announce to the leader that the key's holder has released the lock. It is sent after the writes that the holder has started."""
        self._loop.call_soon(self._client.notify, ANNOUNCE, self._client.group_name, key)

    def _end_if_idle(self) -> None:
        assert self._reading is not None, "the timer ends with the task"
        if self._has_waited or self._waiting_count:
            self._has_waited = False
            self._timer = self._client.timing.call_later(IDLE_MS, self._end_if_idle)
        else:
            self._reading.cancel()

    async def _read(self) -> None:
        try:
            with suppress(QuorateError):
                while True:
                    with suppress(Unavailable, NotLeader):  # retry during an outage; the lease expires if it lasts too long
                        await self._read_from_leader()
        finally:
            assert self._timer is not None, "it begins with the task"
            self._timer.cancel()
            self._reading = None
            for key in self._expected:
                self._answer(key, is_first=False)

    async def _read_from_leader(self) -> None:
        """Subscribe, and process notifications until the leader ends the subscription."""
        async with self._client.subscribe(SUBSCRIBE, self._client.group_name, self._lease, end=UNSUBSCRIBE) as told:
            known = set(told.reply) if isinstance(told.reply, list) else set()
            for key in self._expected:
                if key not in known:
                    self._answer(key, is_first=False)
            async for each in told:
                match each:
                    case [bytes(key), bool(is_first)]:
                        self._answer(key, is_first=is_first)
                    case _:
                        return

    def _answer(self, key: bytes, *, is_first: bool) -> None:
        answer = self._expected.get(key)
        if answer is not None and not answer.done():
            answer.set_result(is_first)
