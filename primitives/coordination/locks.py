"""Locks, semaphores and read-write locks: what a program enters and leaves, wherever they live.

    async with Lock("invoice/42", on=client, ttl=10, timeout=2) as grant:
        await db.execute("UPDATE invoice SET paid = true, fence = $1 WHERE id = 42 AND fence <= $1", grant.token)

A block whose lock may have been lost never ends as a success. It is cancelled, as `asyncio.timeout` would cancel it, and raises LockLost.
A block that does not await cannot be cancelled, so leaving a block also checks the clock. Only the fencing token protects a resource
from the writes of such a block, if the resource refuses smaller tokens.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncContextDecorator, AsyncExitStack
from types import TracebackType
from typing import Literal

from quorate.clock import to_ms
from quorate.cluster.client import Client
from quorate.errors import BadRequest
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest, checked_count
from quorate.primitives.backends.keys.backend import place_of
from quorate.primitives.blocks import BlockCancellation, Blocks
from quorate.primitives.decorators import BlockProtection, protecting_block
from quorate.primitives.errors import LockLost

TTL_S = 10.0
OnLoss = Literal["cancel", "event"]


class Grant:
    """The right to be in, until it is released or lost."""

    error: type[LockLost] = LockLost

    def __init__(self, wanted: LockRequest, hold: LockHandle) -> None:
        self.name = wanted.name
        self.hold = hold
        self.wanted = wanted
        self.is_released = False

    def __repr__(self) -> str:
        return f"<Grant {self.wanted} token={self.hold.token}{' lost' if not self.hold.is_certain else ''}>"

    @property
    def token(self) -> int:
        """Larger than all before it. Let the resource refuse smaller ones. LockLost if the lock may be somebody else's: the clock is looked
        at on each use, because a machine that has slept has not run its timers yet."""
        if not self.hold.is_certain:
            raise self.loss()
        return self.hold.token

    @property
    def lost(self) -> asyncio.Event:
        """Set when it may be somebody else's."""
        return self.hold.lost

    def loss(self) -> LockLost:
        return self.error(f"{self.wanted} {self.hold.why or self._expired}; token {self.hold.token} is refused from now on")

    async def release(self) -> None:
        """Release the lock. If it may have been lost before, `lost` is set when this returns. A second call does nothing."""
        was_lost, self.is_released = self._may_be_lost, True
        try:
            await self.hold.release()
        finally:
            if was_lost:
                self.hold.lose(self._expired)  # only now, because a backend does not release what it knows to be lost

    @property
    def _may_be_lost(self) -> bool:
        """Whether another holder may have acquired the lock before this grant was released."""
        return self.hold.lost.is_set() if self.is_released else not self.hold.is_certain

    @property
    def _expired(self) -> str:
        return f"was not renewed for {self.wanted.ttl:g} s"


class Block:
    """The code that runs under a grant. It is cancelled if the grant is lost before it is released."""

    def __init__(self, grant: Grant) -> None:
        self._grant = grant
        self._cancellation = BlockCancellation()
        grant.hold.on_lost.append(self._on_lost)

    def _on_lost(self) -> None:
        if not self._grant.is_released:
            self._cancellation.interrupt()

    def end(self, error: BaseException | None) -> bool:
        """Returns whether the block ended because of that cancellation."""
        self._grant.hold.on_lost.remove(self._on_lost)
        return self._cancellation.end(error)


class BaseLock(BlockProtection, AsyncContextDecorator):  # type: ignore[misc]  # the second base is kept for compatibility
    """What is entered and left: `async with` it, from as many tasks as need be, or decorate an async function with it."""

    grant: type[Grant] = Grant

    def __init__(self, wanted: LockRequest, on: Client | Backend, *, owner: Grant | None, on_loss: OnLoss) -> None:
        if owner is not None and not _may_enter_again(owner.wanted, wanted):
            raise BadRequest(f"the owner holds {owner!r}, not {wanted}")
        self._wanted = wanted
        self._place = place_of(on)
        self._owner = owner
        self._on_loss = on_loss
        self._blocks: Blocks[tuple[Grant, Block | None]] = Blocks()

    def __repr__(self) -> str:
        promise = f", {self._place.promise}" if self._place.promise else ""
        return f"<{type(self).__name__} {self._wanted.name} on {self._place!r}{promise}>"

    async def acquire(self) -> Grant:
        """Get in without a block, and `release` the grant yourself. Nothing is cancelled when it is lost: look at `lost` and `token`."""
        if self._owner is not None:
            if self._owner.is_released:
                raise LockLost(f"{self._wanted} was released by its owner; acquire it again without `owner`")
            _ = self._owner.token  # raises LockLost
            return self._owner
        return self.grant(self._wanted, await self._place.enter(self._wanted))

    async def __aenter__(self) -> Grant:
        grant = await self.acquire()
        self._blocks.begin((grant, Block(grant) if self._on_loss == "cancel" else None))
        return grant

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        grant, block = self._blocks.end()
        was_cancelled = block is not None and block.end(error)
        if isinstance(error, GeneratorExit) and asyncio._get_running_loop() is None:
            return  # the event loop has ended without finishing this task, so nothing can be awaited
        if self._owner is None:
            await grant.release()
        if was_cancelled or (block is not None and error is None and grant._may_be_lost):
            raise grant.loss() from error


class Lock(BaseLock):
    """One holder at a time, in the order in which they came.

    `ttl`: seconds that it outlives a dead holder. `timeout`: seconds to wait, 0 for not at all, None for as long as it takes; then Busy.
    `delay`: seconds that nobody gets in after a holder died. `owner`: a grant of this lock, to enter it again. `on_loss="event"` only sets
    `grant.lost`."""

    def __init__(
        self,
        name: str,
        *,
        on: Client | Backend,
        ttl: float = TTL_S,
        timeout: float | None = None,
        delay: float = 0,
        owner: Grant | None = None,
        on_loss: OnLoss = "cancel",
    ) -> None:
        if delay:
            to_ms(delay)  # Otherwise a wrong delay would only be noticed after a holder has died.
        super().__init__(LockRequest("lock", name, ttl, timeout, delay=delay), on, owner=owner, on_loss=on_loss)

    @staticmethod
    @protecting_block
    async def all(*names: str, on: Client | Backend, ttl: float = TTL_S, timeout: float | None = None) -> AsyncIterator[tuple[Grant, ...]]:
        """Several locks, taken in the same order by everybody: so no two wait for each other. `timeout` is for all together."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        grants: dict[str, Grant] = {}
        async with AsyncExitStack() as entered:
            for name in sorted(set(names)):
                left = None if timeout is None else max(0.0, timeout - (loop.time() - began))
                grants[name] = await entered.enter_async_context(Lock(name, on=on, ttl=ttl, timeout=left))
            yield tuple(grants[name] for name in names)


class Semaphore(BaseLock):
    """Up to `permits` holders at a time. All that use it have to name the same number."""

    def __init__(
        self,
        name: str,
        *,
        permits: int,
        on: Client | Backend,
        ttl: float = TTL_S,
        timeout: float | None = None,
        owner: Grant | None = None,
        on_loss: OnLoss = "cancel",
    ) -> None:
        permits = checked_count("permits", permits, is_limit=True)
        super().__init__(LockRequest("semaphore", name, ttl, timeout, permits=permits), on, owner=owner, on_loss=on_loss)


class ReadWriteLock:
    """Any number of readers, or one writer. A reader waits for the writers that came before it, not for later ones. The side of the writers
    is the Lock of that name."""

    def __init__(
        self, name: str, *, on: Client | Backend, ttl: float = TTL_S, timeout: float | None = None, on_loss: OnLoss = "cancel"
    ) -> None:
        self._name, self._on, self._ttl, self._timeout, self._on_loss = name, on, ttl, timeout, on_loss

    def read(self, *, owner: Grant | None = None) -> BaseLock:
        wanted = LockRequest("lock", self._name, self._ttl, self._timeout, is_shared=True)
        return BaseLock(wanted, self._on, owner=owner, on_loss=self._on_loss)

    def write(self, *, owner: Grant | None = None) -> Lock:
        return Lock(self._name, on=self._on, ttl=self._ttl, timeout=self._timeout, owner=owner, on_loss=self._on_loss)


def _may_enter_again(held: LockRequest, wanted: LockRequest) -> bool:
    return (held.kind, held.name) == (wanted.kind, wanted.name) and (wanted.is_shared or not held.is_shared)
