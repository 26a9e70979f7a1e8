"""Calls the application's commit and rollback listeners once a transaction has its outcome.

Invariant: a commit listener runs only after the global commit, and only if the scope in which it was added has not failed.
"""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from quorate.errors import QuorateError
from quorate.interruptions import is_interruption
from quorate.logs import application_logger
from quorate.transactions.application.core.current import detached
from quorate.transactions.application.core.life_cycle import LifeCycle, Status


async def call_listeners(life: LifeCycle) -> None:
    with detached():
        for listener in life.take_listeners():
            await call_listener(listener)


async def call_listener(listener: Callable[[], Awaitable[object]]) -> None:
    """Logs the listener's error instead of raising it, because a caller would take it for a failed commit and repeat the work."""
    try:
        await listener()
    except Exception as error:
        if is_interruption(error):
            raise
        application_logger().error("a commit or rollback listener has failed", exc_info=error)


async def call_listeners_when_finished(life: LifeCycle, branch_ids: Collection[str]) -> None:
    """Waits in a joined service until its branches have followed the decision, so that the listeners can read the result."""
    while await life.wait_for_branches(branch_ids, lambda: life.status is Status.VOTED):
        with suppress(QuorateError):
            await life.wait_for_decision()
            break
    await call_listeners(life)
