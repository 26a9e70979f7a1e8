"""A lease: keys tied to it vanish when it ends. Kept alive in the background until it is left, revoked or lost.

The rule: the client counts from the moment it *sent* the request that the leader confirmed. So when `lost` is set the lease
may still live on the servers, but while it is not set, and the clocks run at the same speed, it does.
"""

import asyncio
from collections.abc import Generator
from contextlib import suppress
from types import TracebackType

from quorate.clock import Cancellable, sleep
from quorate.cluster.client.connection import ConnectionLost, DeadlinePassed, NotSent
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.writes import Writes
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_lease_grant, decode_lease_revoke
from quorate.errors import LeaseNotFound, QuorateError
from quorate.forks import call_in_forked_child

ROUNDING_MS = 1
"""Both clocks are read in whole milliseconds, rounded down: by so much a lease may be over before its TTL."""
KEEP_ALIVES_PER_TTL = 3
"""So many in one TTL: two may be lost, or a failover may take a third of the TTL."""


class Lease:
    """One granted lease. Made by `Client.lease`."""

    def __init__(self, id: int, ttl_ms: int, *, sent_ms: int, requests: Requests, writes: Writes, timeout_ms: int) -> None:
        self.id = id
        self.ttl_ms = ttl_ms
        self.lost = asyncio.Event()
        """Set once the lease may have ended: it was not kept alive in time, was revoked, or expired. Never cleared."""
        self._requests = requests
        self._writes = writes
        self._timeout_ms = timeout_ms
        self._expires_ms = sent_ms + ttl_ms - ROUNDING_MS
        self._keeper: asyncio.Task[None] | None = None
        self._expiry: Cancellable | None = None
        call_in_forked_child(self)

    def __repr__(self) -> str:
        return f"<Lease {self.id} ttl={self.ttl_ms / 1000}s{' lost' if self.lost.is_set() else ''}>"

    @property
    def left_ms(self) -> int:
        """So long it lives for certain, by this process's clock, which counts the time that the machine sleeps. At 0 it may have ended."""
        return 0 if self.lost.is_set() else max(0, self._expires_ms - self._requests.timing.now_ms())

    async def __aenter__(self) -> "Lease":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            await self.revoke()
        except QuorateError:
            return  # it ends by itself; the block's own error matters more

    def _begin_keeping(self) -> None:
        self._watch_expiry()
        self._keeper = self._requests.network.tasks.start(self._keep())

    async def keep_alive(self) -> int:
        """Renew it now; the remaining time in ms as the leader confirmed it. LeaseNotFound if it has ended."""
        return await self._keep_alive(self._requests.timing.now_ms() + self._timeout_ms)

    async def revoke(self) -> int:
        """End it now and delete its keys; how many there were. One that has ended already is no error."""
        self._stop()
        try:
            command, deadline_ms = commands.encode(commands.lease_revoke(self.id)), self._requests.timing.now_ms() + self._timeout_ms
            result = await self._writes.propose(command, deadline_ms)
            return decode_lease_revoke(await self._writes.repeat_while_locked(command, result, deadline_ms)).deleted
        except LeaseNotFound:
            return 0

    async def _keep_alive(self, deadline_ms: int) -> int:
        sent_ms = self._requests.timing.now_ms()
        try:
            left_ms = await renew(self._requests, self.id, deadline_ms)
        except LeaseNotFound:
            self._stop()
            raise
        self._expires_ms = max(self._expires_ms, sent_ms + left_ms - ROUNDING_MS)
        return left_ms

    async def _keep(self) -> None:
        interval_ms = max(1, self.ttl_ms // KEEP_ALIVES_PER_TTL)
        while not self.lost.is_set():
            await sleep(self._requests.timing, interval_ms)
            try:
                await self._keep_alive(self._expires_ms)
            except QuorateError:
                continue  # it is tried again until the lease expires

    def _watch_expiry(self) -> None:
        """Set `lost` when the time is over, unless it was extended by then."""
        left_ms = self._expires_ms - self._requests.timing.now_ms()
        if left_ms <= 0:
            self._stop()
        elif not self.lost.is_set():
            self._expiry = self._requests.timing.call_later(left_ms, self._watch_expiry)

    def _on_forked(self) -> None:
        """In a forked child, which does not keep the lease alive and is not told of its end."""
        with suppress(RuntimeError):  # somebody waits for it in a loop that is closed, or whose thread the child does not have
            self.lost.set()

    def _stop(self) -> None:
        self.lost.set()
        if self._expiry is not None:
            self._expiry.cancel()
        if self._keeper is not None and self._keeper is not asyncio.current_task():
            self._keeper.cancel()


async def renew(requests: Requests, id: int, deadline_ms: int) -> int:
    """One keep-alive, whoever leads; the time in ms that the lease lives from when it was sent. LeaseNotFound."""
    try:
        left_ms = await requests.to_leader("keep_alive", (requests.group, id), deadline_ms)
    except (DeadlinePassed, ConnectionLost, NotSent):
        raise requests.no_answer() from None
    return left_ms if type(left_ms) is int else 0


class LeaseRequest:
    """What `Client.lease` gives: `async with` it or await it; the lease is granted then."""

    def __init__(self, ttl_ms: int, *, id: int, requests: Requests, writes: Writes, timeout_ms: int) -> None:
        self._ttl_ms = ttl_ms
        self._id = id
        self._requests = requests
        self._writes = writes
        self._timeout_ms = timeout_ms
        self._lease: Lease | None = None

    def __await__(self) -> Generator[object, None, Lease]:
        return self._grant().__await__()

    async def __aenter__(self) -> Lease:
        self._lease = await self._grant()
        return self._lease

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        assert self._lease is not None
        await self._lease.__aexit__(kind, error, trace)

    async def _grant(self) -> Lease:
        sent_ms = self._requests.timing.now_ms()
        reply = await self._writes.propose(commands.encode(commands.lease_grant(self._ttl_ms, id=self._id)), sent_ms + self._timeout_ms)
        id, ttl_ms = decode_lease_grant(reply)
        lease = Lease(id, ttl_ms, sent_ms=sent_ms, requests=self._requests, writes=self._writes, timeout_ms=self._timeout_ms)
        lease._begin_keeping()
        return lease
