"""The key-value interface through which the primitives use a cluster or an in-memory store, with shared functions to read and
watch keys.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from random import Random
from typing import Protocol

from quorate.clock import Timing
from quorate.cluster.client.client import Client
from quorate.cluster.kv_api.commands import Comparison, Operation, Text
from quorate.cluster.kv_api.queues import Exchanged, decode_exchanged
from quorate.cluster.kv_api.results import DeleteResult, RangeResult, TxnResult, WatchEvent
from quorate.cluster.replicated_log import Consistency
from quorate.errors import Compacted
from quorate.tasks import BackgroundTasks

Changes = AbstractAsyncContextManager[AsyncIterator[WatchEvent]]
"""A watch, which starts when its `async with` block is entered."""


class StoreLease(Protocol):
    """A lease. The keys that are attached to it are deleted when it expires or is revoked."""

    lost: asyncio.Event

    @property
    def id(self) -> int: ...

    @property
    def left_ms(self) -> int:
        """The remaining time in milliseconds for which the lease is certain to be valid, according to this process's clock."""

    @property
    def _has_reconnected(self) -> bool:
        """True if the client no longer uses the connection on which the lease was granted."""

    async def revoke(self) -> int: ...


class Notifications(Protocol):
    """An open subscription to the leader's lock notifications."""

    reply: object

    def __aiter__(self) -> AsyncIterator[list[object]]: ...


class KeyStore(Protocol):
    """The subset of `Client` that the primitives use, plus the client's clock, random number generator and background tasks."""

    group_name: str
    timing: Timing
    rng: Random
    background: BackgroundTasks

    async def transaction(
        self, comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None
    ) -> TxnResult: ...

    async def delete(self, key: Text) -> DeleteResult: ...

    async def exchange_jobs(self, command: Operation) -> Exchanged: ...

    async def range(
        self,
        start: Text = "",
        end: Text = "",
        *,
        prefix: Text | None = None,
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> RangeResult: ...

    def watch(self, *, start: Text = "", end: Text = "", from_revision: int = 0, from_leader: bool = False) -> Changes: ...

    def lease(self, *, ttl: float) -> Awaitable[StoreLease]: ...

    async def call(self, method: str, *params: object, read_only: bool = False) -> object: ...

    def notify(self, method: str, *params: object) -> None: ...

    def subscribe(self, method: str, *params: object, end: str) -> AbstractAsyncContextManager[Notifications]: ...


class ClientStore:
    """Adapts a Client to the KeyStore protocol."""

    def __init__(self, client: Client) -> None:
        self.client, self.group_name = client, client.group_name
        self.timing, self.rng, self.background = client.timing, client.rng, client.background
        self.transaction, self.delete, self.range, self.watch = client._transaction, client._delete, client.range, client.watch
        self.lease, self.call, self.notify, self.subscribe = client.lease, client.call, client.notify, client.subscribe

    def __repr__(self) -> str:
        return repr(self.client)

    async def exchange_jobs(self, command: Operation) -> Exchanged:
        return decode_exchanged(await self.client._write(command, None))


async def read_range(
    store: KeyStore, start: bytes, end: bytes, *, keys_only: bool = False, consistency: Consistency = Consistency.LINEARIZABLE
) -> RangeResult:
    """Reads all keys of a range. The result has the revision of the first page; later pages may reflect later changes."""
    found = page = await store.range(start, end, keys_only=keys_only, consistency=consistency)
    while page.more:
        page = await store.range(page.items[-1].key + b"\0", end, keys_only=keys_only)
        found = found._replace(items=found.items + page.items, more=False)
    return found


async def wait_for_change(store: KeyStore, start: bytes, end: bytes, revision: int, is_awaited: Callable[[WatchEvent], bool]) -> bool:
    """Waits for a change after `revision` that satisfies `is_awaited`, and returns True.

    Returns False if the history has been compacted, in which case the change may have been missed.
    """
    with suppress(Compacted):
        async with store.watch(start=start, end=end, from_revision=revision + 1) as changes:
            async for event in changes:
                if is_awaited(event):
                    return True
    return False


def final_range(result: TxnResult) -> RangeResult:
    """Returns the result of a transaction's last operation, which must be a range read."""
    found = result.results[-1]
    assert isinstance(found, RangeResult), found
    return found
