"""What the recipes on keys need of a key-value service: the client of a cluster has it, and so has Here."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from random import Random
from types import TracebackType
from typing import Protocol, Self

from quorate.clock import Timing
from quorate.cluster.client.client import Client, internals_of
from quorate.cluster.client.scheduling import BackgroundTasks
from quorate.cluster.kv_api.commands import Comparison, Operation, Text
from quorate.cluster.kv_api.results import DeleteResult, RangeResult, TxnResult, WatchEvent
from quorate.cluster.replicated_log import Consistency


class StoreLease(Protocol):
    """Keys on it vanish when it ends."""

    lost: asyncio.Event

    @property
    def id(self) -> int: ...

    @property
    def left_ms(self) -> int:
        """So long it lives for certain, by this process's clock."""

    async def revoke(self) -> int: ...


class Changes(Protocol):
    """A watch, which begins with the block."""

    async def __aenter__(self) -> AsyncIterator[WatchEvent]: ...

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None: ...


class Notifications(Protocol):
    """A subscription, which begins with the block."""

    reply: object

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None: ...

    def __aiter__(self) -> AsyncIterator[list[object]]: ...


class Store(Protocol):
    """The requests of Client that the recipes use, with the clock, random generator and background tasks of its internals."""

    @property
    def group_name(self) -> str: ...

    @property
    def timing(self) -> Timing: ...

    @property
    def rng(self) -> Random: ...

    @property
    def background(self) -> BackgroundTasks: ...

    async def transaction(
        self,
        comparisons: list[Comparison],
        then: list[Operation],
        otherwise: list[Operation] | None = None,
        *,
        timeout: float | None = None,
    ) -> TxnResult: ...

    async def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult: ...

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

    async def call(self, method: str, *params: object, repeatable: bool = False) -> object: ...

    def notify(self, method: str, *params: object) -> None: ...

    def subscribe(self, method: str, *params: object, end: str) -> Notifications: ...


class ClientStore:
    """A client as a Store."""

    def __init__(self, client: Client) -> None:
        internals = internals_of(client)
        self.client, self.group_name = client, client.group_name
        self.timing, self.rng, self.background = internals.timing, internals.rng, internals.background
        self.transaction, self.delete, self.range, self.watch = client.transaction, client.delete, client.range, client.watch
        self.lease, self.call, self.notify, self.subscribe = client.lease, client.call, client.notify, client.subscribe

    def __repr__(self) -> str:
        return repr(self.client)
