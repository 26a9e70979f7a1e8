"""A branch whose local transaction is open. Invariant: only one task uses it at a time."""

import asyncio
from enum import IntEnum, auto

from quorate import tracing
from quorate.transactions.model.resources import ResourceManager, Work


class OpenBranchStatus(IntEnum):
    """The status of a branch whose local transaction is open. It starts as `WORKING` and changes to either `DECIDING` or `PREPARING`."""

    WORKING = auto()
    DECIDING = auto()
    """The branch's local commit will decide the global transaction. Until that commit, the branch can still be rolled back safely."""
    PREPARING = auto()
    """PREPARE may have been sent. From then on, only the coordinator's decision can end the branch."""


class OpenBranch:
    """A branch whose local transaction is open."""

    def __init__(self, resource: ResourceManager, work: Work, id: str, parent: tracing.Span) -> None:
        self.resource = resource
        self.work = work
        self.id = id
        self._parent = parent
        self.status = OpenBranchStatus.WORKING
        self.used_by: asyncio.Task[object] | None = None
        self._released: asyncio.Event | None = None
        """The event that is set when the branch is released. It exists only while other tasks are waiting."""

    async def wait_until_free(self, task: asyncio.Task[object] | None) -> None:
        """Waits until no other task is using the branch."""
        while self.used_by is not None and self.used_by is not task:
            self._released = self._released or asyncio.Event()
            await self._released.wait()

    async def acquire(self, task: asyncio.Task[object] | None) -> bool:
        """Acquires the branch for a task, because a session can serve only one task at a time.

        Returns True if the branch was acquired, in which case the caller must call `release`. Returns False if the task already holds the
        branch, for example in a nested block.
        """
        if self.used_by is not None:
            await self.wait_until_free(task)
        was_free, self.used_by = self.used_by is None, task
        return was_free

    def release(self) -> None:
        if self._released is not None:
            self._released.set()
        self.used_by = self._released = None

    async def prepare(self, ended_by: asyncio.Task[object] | None) -> None:
        """Prepares the branch once no other task is using it.

        `ended_by` is the task that ends the transaction block. This method does not wait for that task, even if the task still holds the
        session. A task can still hold the session in an abandoned generator, or while an HTTP response is being sent.
        """
        is_taken = (self.used_by is None or self.used_by is not ended_by) and await self.acquire(asyncio.current_task())
        try:
            if self.status is OpenBranchStatus.WORKING:
                self.status = OpenBranchStatus.PREPARING
            with self._parent.child("prepare", self.resource.name, self.id):
                await self.work.prepare()
        finally:
            if is_taken:
                self.release()
