"""Keeps Quorate's own statements off a connection that a task is still using, after a session has been shared with `asyncio.gather`.

Invariant: a transaction is committed or rolled back only on an idle connection. Two readers would each take the other's response.

A thread of quorate.sync can use the driver itself. It sets `is_in_thread` and then reads `is_lent`, and `recall` does the opposite, so at
least one of the two notices the other.
"""

import asyncio
from contextvars import ContextVar
from weakref import ref

from greenlet import getcurrent, greenlet

from quorate.loops import running_loop
from quorate.transactions.application.core.scopes import UNWIND_S
from quorate.transactions.model.errors import Closed

POLL_S = 0.005
"""The interval between checks of a busy connection. SQLAlchemy has no event for the end of an awaited call."""

_reserved: ContextVar[ConnectionUser | None] = ContextVar("quorate_reserved_connection", default=None)


class ConnectionUser:
    """The running calls on one connection. SQLAlchemy runs each awaited call in a new greenlet, which is dead once that has returned."""

    is_lent = True
    """True while a thread may use the driver without the event loop."""
    is_in_thread = False

    def __init__(self) -> None:
        self._calls: list[tuple[greenlet, ref[asyncio.Task[object]]]] = []
        self._is_reserved = False

    def reserve(self) -> None:
        """Refuses all further statements, except those of the calling task and of the tasks that it creates."""
        self._is_reserved = True
        _reserved.set(self)

    def on_statement(self) -> None:
        if self._is_reserved and _reserved.get() is not self:
            raise Closed("this session is being committed, because its block has ended; await the statement inside the block")
        if running_loop() is not None and (task := asyncio.current_task()) is not None:
            own = getcurrent()
            self._calls = [(call, user) for call, user in self._calls if not call.dead and call is not own] + [(own, ref(task))]

    async def recall(self) -> None:
        """Keeps threads off the driver from now on. A thread leaves it within milliseconds, because it hands a slow statement to a task."""
        self.is_lent = False
        while self.is_in_thread:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    def _other_tasks(self) -> list[asyncio.Task[object]]:
        return [task for call, user in self._calls if not call.dead and (task := user()) and task is not asyncio.current_task()]

    async def wait(self, until: float) -> None:
        """Waits until no other task is in a call. At the deadline, cancels those tasks and raises TimeoutError."""
        while tasks := self._other_tasks():
            if asyncio.get_running_loop().time() >= until:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks, timeout=UNWIND_S)
                raise TimeoutError("another task was still using the session at the deadline")
            await asyncio.sleep(POLL_S)
