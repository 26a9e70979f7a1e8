"""A worker's exclusive claim on a job, which lasts until the job is completed, delayed, dead-lettered or released.

A claim is a key with a random value. Every write that ends a claim is conditional on that value, so the write is safe to retry and never
affects another worker's claim.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from quorate.cluster.client.transaction import value
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation, single
from quorate.cluster.kv_api.queues import TakenJob
from quorate.primitives.backends.keys.sessions import LeaseSession
from quorate.primitives.backends.keys.store import KeyStore, final_range
from quorate.primitives.coordination.queue.layout import Layout


def new_claim_value(store: KeyStore, session: LeaseSession) -> bytes:
    return b"%016x" % (store.rng.getrandbits(64) ^ session.lease.id)


class Claim:
    """A worker's exclusive claim on one job."""

    def __init__(self, store: KeyStore, layout: Layout, job: bytes, session: LeaseSession, value: bytes) -> None:
        self.job = job
        self.key, _ = self._keys = layout.claim_keys(job)
        self.value = value
        self.on_lost: Callable[[], None] | None = None
        self.is_discarded = False
        """True once a test's cluster has been discarded with the job, which no other worker can take any more."""
        self._store = store
        self._layout = layout
        self._session = session
        session.dependents[self] = None

    @property
    def is_valid(self) -> bool:
        """True if the lease is still valid. The check reads this process's clock, so it is correct even if a blocked event loop has delayed
        the expiry timer.
        """
        return self._session.lease.left_ms > 0 or self.is_discarded

    @property
    def writes(self) -> list[Operation]:
        return [commands.put(key, self.value, lease=self._session.lease.id) for key in self._keys]

    @property
    def uncounting(self) -> Operation:
        """The write operation that prevents this attempt from being counted as a failure."""
        return commands.put(self._layout.returned + self.job, b"")

    def on_session_lost(self) -> None:
        if self.on_lost is not None and not self.is_discarded:
            self.on_lost()

    def forget(self) -> None:
        self._session.dependents.pop(self, None)

    async def end(self, writes: list[Operation]) -> bool:
        """Atomically deletes the claim key and applies the given writes. Returns False if the claim was lost, in which case another worker
        may have the job.
        """
        deletes = [commands.delete(key) for key in self._keys]
        read_job = commands.range(*single(self._layout.jobs + self.job), keys_only=True)
        try:
            result = await self._session.write([value(self.key).equals(self.value)], deletes + writes, [read_job])
        finally:
            self.forget()
        if result is None or result.succeeded:
            return result is not None or self.is_discarded
        # No other worker can have removed the job while the lease is valid, so an earlier attempt succeeded and its reply was lost.
        return self.is_valid and not final_range(result).items

    def release(self, *, is_failure: bool) -> asyncio.Task[None]:
        """Puts the job back at its original position in the queue. The write runs in the background."""
        return self.end_later([*self._layout.freeing(self.job), *([] if is_failure else [self.uncounting])])

    def end_later(self, writes: list[Operation]) -> asyncio.Task[None]:
        """Runs `end` in the background."""

        async def end() -> None:
            await self.end(writes)

        self._session.settle_before_close(task := self._store.background.start(end()))
        return task


class ClaimedJob(NamedTuple):
    claim: Claim
    job: TakenJob
