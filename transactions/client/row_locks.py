"""Waits for the global row locks of AT mode."""

import asyncio

from quorate.errors import Refused
from quorate.transactions.commands import LockConflict
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.records import State, describe_row

LOCK_RETRY_DELAY_S = 0.005
"""The minimum delay before a row lock is requested again, even if the coordinator responds immediately."""
HOLDER_STATES = {
    State.ACTIVE: "which is undecided",
    State.ROLLED_BACK: "which is being rolled back",
    State.COMMITTED: "which has just committed",
}


async def wait_for_holder(log: CoordinatorLog, taken: LockConflict, until: float) -> None:
    """Waits until the transaction that holds the lock is decided.

    Raises Refused without waiting if the holder is rolling back. The holder must then restore a row that this transaction has locked in
    the database, so waiting would deadlock.
    """
    left = until - asyncio.get_running_loop().time()
    if taken.state != State.ACTIVE or left <= 0:
        since_s = max(0, log.now_ms() - taken.since_ms) / 1000
        holder = f"transaction {taken.gid}, {HOLDER_STATES[taken.state]} ({since_s:.1f} s so far)"
        raise Refused(f"{describe_row(taken.key)} is locked by {holder}; nothing was changed")
    await log.settled(taken.gid, timeout=left)
    await asyncio.sleep(LOCK_RETRY_DELAY_S)
