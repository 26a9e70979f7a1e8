"""Tracks the processes that share a rate limit, and the share of the limit that each process can use without coordination.

Each process writes a key on its lease and counts the keys of all processes. If there are few processes, they watch the keys for changes. If
there are many, they poll the count instead, because with watches every join would cost one notification per process.
"""

import asyncio
from copy import copy

from quorate.clock import Timing, sleep
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import WatchEvent
from quorate.errors import Forbidden, LeaseNotFound, QuorateError
from quorate.forks import call_in_forked_child
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.keys.sessions import LeaseSession
from quorate.primitives.backends.keys.store import final_range, wait_for_change
from quorate.primitives.backends.per_loop import is_running
from quorate.primitives.ratelimit.algorithms import Gcra
from quorate.primitives.ratelimit.limiter import RateLimiter
from quorate.primitives.ratelimit.outages import REFUSALS, OutageMonitor
from quorate.primitives.ratelimit.rate import Rate

TTL_S = 10.0
"""The time after which the share of a dead process is redistributed."""
RETRY_MS = 500
"""The backoff after an error from the cluster."""
WATCHING_MAX = 16
"""The largest number of processes that use watches rather than polling. With more processes, the delay that polling causes matters little,
because one additional process changes each share by less than 6%.
"""
POLL_MS = 3_000
"""The interval for polling the process count. It roughly equals the lease renewal interval, so polling at most doubles idle traffic."""


class LocalShare(RateLimiter):
    """A local rate limiter that enforces this process's equal share of a limit. `parts` is the number of shares.

    A share starts with a full burst, which an earlier process may already have used. `take_accrued` therefore tracks a second bucket for
    each key, which starts empty when the process joins.
    """

    parts = 1

    def __init__(self, name: str, rate: Rate, burst: int, clock: Timing) -> None:
        super().__init__(name, rate=rate, burst=burst, clock=clock)
        self._whole = Gcra(rate.count, rate.period_s * self._second, burst)
        self.begin()

    def begin(self) -> None:
        """Records that this process receives its share from now on."""
        self._began = self._now()
        self._accrued: dict[str, int] = {}

    def is_new(self) -> bool:
        """Returns True until this process has had its share for long enough to accrue a full burst."""
        if self._now() < self._began + self._algorithm.memory:
            return True
        self._accrued.clear()
        return False

    def would_admit(self, key: str, cost: int) -> bool:
        with self._lock:
            self._drop_unused(now := self._now())
            return self._has_room(key) and self._algorithm.take(self._state(key), now, cost) is not None

    def take_accrued(self, key: str, cost: int) -> bool:
        """Consumes units that have accrued since this process joined. Returns False if there are too few."""
        share = self._algorithm
        assert isinstance(share, Gcra), share
        spent_until = self._accrued.get(key, self._began * share.count) + cost * share.period
        if spent_until > self._now() * share.count:
            return False
        self._accrued[key] = spent_until
        return True

    def divide(self, parts: int) -> None:
        """Sets the number of equal shares into which the limit is divided. Existing usage is preserved."""
        with self._lock:
            self.parts = parts
            self._algorithm = self._whole.divided(parts)


class ShareMembership:
    """Registers this process as a user of a shared rate limit, and resizes its local share as processes join and leave."""

    def __init__(self, backend: KeyBackend, name: str, share: LocalShare, monitor: OutageMonitor) -> None:
        self._backend = backend
        self._share = share
        self._monitor = monitor
        self._prefix = prefix_of("limit", name) + b"member/"
        self._following: asyncio.Task[None] | None = None
        self._answered = asyncio.Event()
        self._refusal: QuorateError | None = None
        """The error that the cluster returned when it refused to register this process, if any."""
        call_in_forked_child(self)

    @property
    def are_known(self) -> bool:
        return self._following is not None and not self._following.done() and self._answered.is_set() and self._refusal is None

    async def join(self) -> None:
        """Registers this process and waits until the number of processes is known. Raises the cluster's error if registration
        is refused.
        """
        if not is_running(self._following):
            self._answered, self._refusal = asyncio.Event(), None
            self._following = self._backend.store.background.start(self._follow())
        await self._answered.wait()
        if self._refusal is not None:
            raise copy(self._refusal)

    def on_session_lost(self) -> None:
        """Does nothing. The `_count` method already notices when the lease is lost."""

    def _on_forked(self) -> None:
        """Makes a forked child join as a separate process."""
        self._following = None

    async def _follow(self) -> None:
        store = self._backend.store
        # The ID is generated here, so that forked workers count separately.
        key = self._prefix + f"{store.rng.getrandbits(64):016x}".encode()
        while True:
            try:
                session = await self._backend.sessions.get(TTL_S)
                session.dependents[self] = None
                try:
                    await self._count(session, key)
                except LeaseNotFound:
                    session.forget()
                finally:
                    session.dependents.pop(self, None)
            except QuorateError as error:
                if isinstance(error, Forbidden) or (isinstance(error, REFUSALS) and not self.are_known):
                    self._refusal = error
                    self._answered.set()
                elif self._refusal is not None:  # An outage has followed the refusal.
                    self._refusal = None
                    self._answered.clear()
                await sleep(store.timing, RETRY_MS)

    async def _count(self, session: LeaseSession, key: bytes) -> None:
        """Registers this process, and keeps its share up to date until the registration is lost."""
        store = self._backend.store
        start, end = commands.prefix(self._prefix)
        joining = [commands.put(key, self._backend.id, lease=session.lease.id), commands.range(start, end, count_only=True)]
        found = final_range(await self._monitor.track(store.transaction([], joining)))
        is_member = True

        def note(event: WatchEvent) -> bool:
            nonlocal is_member
            is_member = event.key != key or event.current is not None
            return True

        if not self.are_known:
            self._share.begin()
        self._refusal = None
        self._answered.set()
        while is_member and found.total and not session.lease.lost.is_set():
            self._share.divide(found.total)
            if found.total <= WATCHING_MAX:
                await wait_for_change(store, start, end, found.revision, note)
            else:
                await sleep(store.timing, POLL_MS)
            found = await store.range(start, end, limit=1, keys_only=True)
