"""Client-side leases. A lease is kept alive in the background until it is revoked or lost, or until its `async with` block exits.

The client measures the TTL from the moment it *sent* the last successful grant or keep-alive request. The lease might therefore still exist
on the servers after `Lease.lost` is set. Until `Lease.lost` is set, the lease is guaranteed to exist, provided that the client's and the
leader's clocks run at the same rate.

Each renewal has a serial number and a random nonce, by which the leader notices a second owner, such as a restored snapshot of the process.
"""

import asyncio
from collections.abc import Generator
from contextlib import suppress
from types import TracebackType

from quorate.clock import Cancellable, sleep
from quorate.cluster.client.renewals import Renewal
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.writes import Writes
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_lease_grant, decode_lease_revoke
from quorate.cluster.kv_api.loss import LossEvent
from quorate.errors import BadRequest, LeaseNotFound, ProtocolError, QuorateError, Unavailable
from quorate.forks import call_in_forked_child, detect_fork

ROUNDING_MS = 1
"""The safety margin for clock rounding. The client and the leader both round times down to whole milliseconds, so a lease can expire this
much earlier than its TTL implies.
"""
KEEP_ALIVES_PER_TTL = 3
"""The number of keep-alives per TTL. With three, the lease survives lost keep-alives or a failover that takes a third of the TTL."""
KEEP_ALIVE_MS_MAX = 12_000
"""The longest interval between keep-alives. After 15 s, the leader would log a checkpoint, which costs more and wakes a sleeping group."""
PROMPT_DIVISOR = 32
"""A response is prompt if it takes less than the interval between keep-alives divided by this number."""
IN_USE = "this lease is already in use by another block, whose end revokes it; call `client.lease()` once for each block"


class Lease:
    """A granted lease that the client keeps alive in the background. Use `Client.lease` to create one.

    The keys that are attached to a lease are deleted when the lease expires or is revoked. Exiting an `async with` block revokes the lease.

    Attributes:
        id: The lease ID.
        ttl_ms: The granted time to live in milliseconds.
    """

    def __init__(self, id: int, ttl_ms: int, *, sent_ms: int, requests: Requests, writes: Writes, timeout_ms: int) -> None:
        self.id = id
        self.ttl_ms = ttl_ms
        self.lost: asyncio.Event = LossEvent()
        """An event that is set as soon as the client can no longer guarantee that the lease exists. This happens when the lease is revoked,
        expires or is not renewed in time. The event is never cleared.
        """
        self._requests = requests
        self._writes = writes
        self._timeout_ms = timeout_ms
        self._expires_ms = sent_ms + ttl_ms - ROUNDING_MS
        self._renewal_task: asyncio.Task[None] | None = None
        self._expiry: Cancellable | None = None
        self._granted_on = requests.leader.connection
        self._is_entered = False
        self._renewed_count = 0
        self._nonce = 0
        """The nonce of the renewal that has not been confirmed yet, or 0. It is drawn late, so that a snapshot does not contain it."""
        call_in_forked_child(self)

    def __repr__(self) -> str:
        return f"<Lease {self.id} ttl={self.ttl_ms / 1000}s{' lost' if self.lost.is_set() else ''}>"

    @property
    def left_ms(self) -> int:
        """The time in milliseconds for which the lease is guaranteed to remain valid. At 0, the lease may have expired.

        The time is measured by this process's clock, which keeps running while the machine is suspended.
        """
        detect_fork()
        return 0 if self.lost.is_set() else max(0, self._expires_ms - self._requests.timing.now_ms())

    @property
    def _has_reconnected(self) -> bool:
        return self._requests.leader.connection not in (self._granted_on, None)

    async def __aenter__(self) -> Lease:
        self._enter()
        return self

    def _enter(self) -> None:
        if self._is_entered and not self.lost.is_set():
            raise BadRequest(IN_USE)
        self._is_entered = True

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            await self.revoke()
        except QuorateError:
            return  # The lease will expire anyway, and this error must not mask an exception from the block.

    def _start_renewing(self) -> None:
        self._watch_expiry()
        self._renewal_task = self._requests.network.tasks.start(self._renew_periodically())

    def _stop_renewing(self) -> None:
        """Lets the lease expire at the end of its current TTL."""
        if self._renewal_task is not None:
            self._renewal_task.cancel()

    async def keep_alive(self) -> int:
        """Renews the lease immediately.

        Returns:
            The remaining time to live in milliseconds, as confirmed by the leader.

        Raises:
            LeaseNotFound: The lease has expired or was revoked.
        """
        return await self._keep_alive(self._requests.timing.now_ms() + self._timeout_ms)

    async def revoke(self) -> int:
        """Revokes the lease and deletes the keys that are attached to it. Revoking a lease that has already ended is not an error.

        Returns:
            The number of deleted keys.
        """
        detect_fork()
        self._stop()
        try:
            command, deadline_ms = commands.encode(commands.lease_revoke(self.id)), self._requests.timing.now_ms() + self._timeout_ms
            return decode_lease_revoke(await self._writes.write_keys(command, deadline_ms)).deleted
        except LeaseNotFound:
            return 0

    async def _keep_alive(self, deadline_ms: int, *, is_idle: bool = False) -> int:
        detect_fork()
        serial = self._renewed_count
        self._nonce = self._nonce or self._writes.rng.getrandbits(62) + (1 << 62)
        try:
            renewal = Renewal(self._requests, self.id, deadline_ms, serial, self._nonce)
            sent_ms, left_ms = await renewal.run(needed_by_ms=self._expires_ms, is_idle=is_idle)
        except LeaseNotFound:
            if serial < self._renewed_count:  # A concurrent renewal by this process has overtaken this one.
                return await self._keep_alive(deadline_ms)
            self._stop()
            raise
        if serial == self._renewed_count:
            self._renewed_count, self._nonce = serial + 1, 0
        self._expires_ms = max(self._expires_ms, sent_ms + left_ms - ROUNDING_MS)
        return left_ms

    async def _renew_periodically(self) -> None:
        interval_ms = max(1, min(self.ttl_ms // KEEP_ALIVES_PER_TTL, KEEP_ALIVE_MS_MAX))
        timing, began_ms = self._requests.timing, self._expires_ms + ROUNDING_MS - self.ttl_ms
        while not self.lost.is_set():
            # The TTL counts from the request, so a slow response must not postpone the next renewal. After a prompt one, the pause is
            # fixed. Renewals that were confirmed together then arrive together again, which saves the leader most of its wake-ups.
            if (pause_ms := interval_ms - max(timing.now_ms() - began_ms, interval_ms // PROMPT_DIVISOR)) > 0:
                await sleep(timing, pause_ms)
            began_ms = timing.now_ms()
            try:
                await self._keep_alive(self._expires_ms, is_idle=True)
            except QuorateError:
                await sleep(timing, 0)  # Keep retrying until the lease expires. An immediate error must not block the event loop.

    def _watch_expiry(self) -> None:
        """Sets `lost` when the lease expires, and reschedules itself if the lease has been renewed."""
        left_ms = self._expires_ms - self._requests.timing.now_ms()
        if left_ms <= 0:
            self._stop()
        elif not self.lost.is_set():
            self._expiry = self._requests.timing.call_later(left_ms, self._watch_expiry)

    def _on_forked(self) -> None:
        """Marks the lease as lost in a forked child process, because the child neither renews the lease nor learns when it expires."""
        # A task that waits for `lost` belongs to an event loop that is closed, or whose thread does not exist in the child.
        with suppress(RuntimeError):
            self.lost.set()

    def _stop(self) -> None:
        self.lost.set()
        if self._expiry is not None:
            self._expiry.cancel()
        if self._renewal_task is not None and self._renewal_task is not asyncio.current_task():
            self._renewal_task.cancel()


class LeaseRequest:
    """A pending lease grant, returned by `Client.lease`.

    Awaiting the request, or entering it with `async with`, grants the lease and returns a `Lease`. With `async with`, the lease is revoked
    when the block exits. The grant raises `LeaseExists` if the requested ID is in use, and `LimitReached` if the group already has 100,000
    leases.
    """

    def __init__(self, ttl_ms: int, *, id: int, requests: Requests, writes: Writes, timeout_ms: int) -> None:
        self._ttl_ms = ttl_ms
        self._id = id
        self._requests = requests
        self._writes = writes
        self._timeout_ms = timeout_ms
        self._lease: Lease | None = None
        self._is_entered = False

    def __await__(self) -> Generator[object, None, Lease]:
        return self._grant().__await__()

    async def __aenter__(self) -> Lease:
        if self._is_entered:
            raise BadRequest(IN_USE)
        self._is_entered = True
        try:
            self._lease = await self._grant()
        except BaseException:
            self._is_entered = False
            raise
        return await self._lease.__aenter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        assert self._lease is not None
        self._is_entered = False
        await self._lease.__aexit__(kind, error, trace)

    async def _grant(self) -> Lease:
        network = self._requests.network
        if network.is_closing and not network.is_closed:
            # Elections and registrations replace a revoked lease at once. Nothing would revoke the new one.
            raise Unavailable("this client is being closed")
        sent_ms = self._requests.timing.now_ms()
        reply = await self._writes.propose(commands.encode(commands.lease_grant(self._ttl_ms, id=self._id)), sent_ms + self._timeout_ms)
        id, ttl_ms = decode_lease_grant(reply)
        if type(id) is not int or type(ttl_ms) is not int:
            raise ProtocolError(f"expected the ID and the TTL of a lease as integers, got {id!r:.40} and {ttl_ms!r:.40}")
        lease = Lease(id, ttl_ms, sent_ms=sent_ms, requests=self._requests, writes=self._writes, timeout_ms=self._timeout_ms)
        if lease.left_ms < ttl_ms // 2:  # The leader counts the TTL from the end of a slow grant, but only a renewal can prove that.
            with suppress(QuorateError):
                await lease._keep_alive(sent_ms + self._timeout_ms)
        lease._start_renewing()
        return lease
