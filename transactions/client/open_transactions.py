"""The transactions whose blocks are open in this process.

Invariant: a `Coordinator` releases nothing that one of these transactions still needs, unless that transaction is past its deadline.
"""

import asyncio

from quorate.errors import Unavailable
from quorate.logs import application_logger
from quorate.transactions.client.scopes import UNWIND_S, ScopeTree, Stage

ENDING_WAIT_S = 60.0
"""How long past its deadline a transaction is given to end its steps and finish its branches. Other processes finish what remains."""


class OpenTransactions:
    """The transactions that this process has begun or joined and that have not ended."""

    def __init__(self) -> None:
        self._is_closing = False
        self._by_gid: dict[str, list[ScopeTree]] = {}

    def add(self, tree: ScopeTree, gid: str, until: float) -> None:
        if self._is_closing:
            raise Unavailable("no transaction can begin, because the Coordinator is closing")
        tree.gid, tree.until, tree.holder = gid, until, asyncio.current_task()
        self._by_gid.setdefault(gid, []).append(tree)

    def remove(self, tree: ScopeTree) -> None:
        if tree in (trees := self._by_gid.get(tree.gid, [])):
            trees.remove(tree)
            if not trees:
                del self._by_gid[tree.gid]
        tree.holder = None  # The task's context refers to the transaction, which would create a reference cycle.
        tree.notify()

    def in_action(self, gid: str) -> list[ScopeTree]:
        """Returns the shares of a transaction in which an action is running. A service can be serving several of its requests."""
        return [tree for tree in self._by_gid.get(gid, ()) if tree.has_running_action]

    async def wait(self) -> None:
        """Waits for the transactions that are open now in other tasks."""
        for tree in [tree for trees in self._by_gid.values() for tree in trees]:
            if tree.holder is not None and tree.holder is not asyncio.current_task() and not tree.holder.done():
                await self._wait_for(tree)

    async def close(self) -> None:
        """Works like `wait`, but refuses new transactions in the meantime."""
        self._is_closing = True
        try:
            await self.wait()
        finally:
            self._is_closing = False

    async def _wait_for(self, tree: ScopeTree) -> None:
        def has_ended() -> bool:
            return tree.holder is None

        await tree.wait_until(has_ended, UNWIND_S)
        if not has_ended() and (left_s := tree.until + UNWIND_S - asyncio.get_running_loop().time()) > 0:
            application_logger().warning("the Coordinator is waiting for an open transaction", gid=tree.gid, left_s=round(left_s))
            await tree.wait_until(has_ended, left_s)
        if tree.stage is not Stage.OPEN or tree.has_running_action:
            await tree.wait_until(has_ended, ENDING_WAIT_S)
        if not has_ended():
            application_logger().error("the Coordinator closes although a transaction is open past its deadline", gid=tree.gid)
            self.remove(tree)
