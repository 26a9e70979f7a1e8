"""The client's side of queue_heads.py: one subscription for all locks on a lease, for as long as some of them have to wait.

The rule: every key that is expected gets an answer. False is always a safe one: that waiter then reads and watches the queue itself.
"""

import asyncio
from contextlib import suppress

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import Cancellable
from quorate.cluster.wire.errors import NotLeader, QuorateError, Unavailable
from quorate.primitives.queue_heads import ANNOUNCE, SUBSCRIBE, UNSUBSCRIBE

IDLE_MS = 1_000
"""The subscription ends when nobody has waited for so long. A lock that goes from hand to hand needs no request to wait."""


class HeadSubscription:
    """Of one lease."""

    def __init__(self, client: Client, lease: int) -> None:
        self._client = client
        self._lease = lease
        self._loop = asyncio.get_running_loop()
        self._expected: dict[bytes, asyncio.Future[bool]] = {}
        self._waiting_count = 0
        self._has_waited = False
        """Since the last check for idleness."""
        self._reading: asyncio.Task[None] | None = None
        self._timer: Cancellable | None = None

    def expect(self, key: bytes) -> None:
        """Before the key is written: the leader may tell of it together with the answer to that. `forget` has to follow."""
        self._expected[key] = self._loop.create_future()

    def forget(self, key: bytes) -> None:
        self._expected.pop(key, None)

    async def until_first(self, key: bytes) -> bool:
        """False if the leader will not tell: the key is gone or was still on its way, or the subscription is refused, as older nodes do."""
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
        """That its holder is out. The leader gets it behind the writes that the holder has begun."""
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
                    with suppress(Unavailable, NotLeader):  # an outage is waited out: the lease tells when it has been too long
                        await self._read_from_leader()
        finally:
            assert self._timer is not None, "it begins with the task"
            self._timer.cancel()
            self._reading = None
            for key in self._expected:
                self._answer(key, is_first=False)

    async def _read_from_leader(self) -> None:
        """Until it ends the subscription."""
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
