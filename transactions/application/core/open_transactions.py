"""The transactions whose blocks are open in this process.

Invariant: a `Coordinator` releases nothing that one of these transactions still needs, unless that transaction is past its deadline and
none of its saga steps is running.
"""

import asyncio
from collections.abc import Coroutine

from quorate.errors import Unavailable
from quorate.logs import application_logger
from quorate.tasks import cancel_all
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.core.scopes import UNWIND_S, Stage

ENDING_WAIT_S = 60.0
"""How long past its deadline a transaction is given to end its steps and finish its branches. Other processes finish what remains."""


class OpenTransactions:
    """The transactions that this process has begun or joined and that have not ended."""

    def __init__(self) -> None:
        self._is_closing = False
        self._by_gid: dict[str, dict[LifeCycle, object]] = {}
        """The object that the application holds for each share of a transaction."""
        self._followers: dict[asyncio.Task[None], LifeCycle] = {}

    def add(self, life: LifeCycle, block: object) -> None:
        if self._is_closing:
            raise Unavailable("no transaction can begin, because the Coordinator is closing")
        life.scopes.hold(life.gid, life.until)
        self._by_gid.setdefault(life.gid, {})[life] = block

    def block_of(self, life: LifeCycle) -> object:
        return self._by_gid.get(life.gid, {}).get(life)

    def remove(self, life: LifeCycle) -> None:
        if life in (shares := self._by_gid.get(life.gid, {})):
            del shares[life]
            if not shares:
                del self._by_gid[life.gid]
        life.scopes.release()
        life.scopes.notify()

    def follow(self, life: LifeCycle, work: Coroutine[object, object, None]) -> None:
        """Starts a task that waits, after the end of a block, until the branches have been finished."""
        task = life.log.spawn(work)
        self._followers[task] = life
        task.add_done_callback(self._followers.pop)

    async def wait_for_followers(self) -> None:
        """Waits for the tasks of `follow`. The worker must still be running, because no other process may have those branches' code."""
        for task, life in list(self._followers.items()):
            await asyncio.wait([task], timeout=UNWIND_S)
            if not task.done():
                application_logger().warning("the Coordinator is waiting for a transaction's locks or listeners", gid=life.gid)
                await asyncio.wait([task], timeout=life.until + ENDING_WAIT_S - life.log.loop.time())

    async def cancel_followers(self) -> None:
        if self._followers:
            await asyncio.sleep(0)  # A task that is cancelled before its start would not release its locks.
            await cancel_all(*self._followers)

    def in_action(self, gid: str) -> list[LifeCycle]:
        """Returns the shares of a transaction in which an action is running. A service can be serving several of its requests."""
        return [life for life in self._by_gid.get(gid, ()) if life.scopes.working_tasks]

    async def wait(self) -> None:
        """Waits for the transactions that are open now in other tasks."""
        for life in [life for shares in self._by_gid.values() for life in shares]:
            if (holder := life.scopes.holder) is not None and holder is not asyncio.current_task() and not holder.done():
                await self._wait_for(life)

    async def close(self) -> None:
        """Works like `wait`, but refuses new transactions in the meantime."""
        self._is_closing = True
        try:
            await self.wait()
        finally:
            self._is_closing = False

    async def _wait_for(self, life: LifeCycle) -> None:
        tree = life.scopes

        def has_ended() -> bool:
            return tree.holder is None

        await tree.wait_until(has_ended, UNWIND_S)
        if not has_ended() and (left_s := tree.until + UNWIND_S - asyncio.get_running_loop().time()) > 0:
            application_logger().warning("the Coordinator is waiting for an open transaction", gid=tree.gid, left_s=round(left_s))
            await tree.wait_until(has_ended, left_s)
        if tree.stage is not Stage.OPEN or tree.working_tasks:
            await tree.wait_until(has_ended, ENDING_WAIT_S)
        if life.running_step_count:  # Another process would compensate the step while its thread is still running.
            application_logger().warning("the Coordinator closes when the thread of an overdue step has ended", gid=tree.gid)
            await tree.wait_until(lambda: not life.running_step_count)
            await tree.wait_until(has_ended, ENDING_WAIT_S)
        if not has_ended():
            application_logger().error("the Coordinator closes although a transaction is open past its deadline", gid=tree.gid)
            self.remove(life)
