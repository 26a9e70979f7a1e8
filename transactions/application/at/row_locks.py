"""Acquires the global row locks of AT mode, and waits for those of other transactions."""

import asyncio
from collections.abc import Sequence

from quorate.errors import own_refusal
from quorate.transactions.application.core.registrar import Registrar
from quorate.transactions.model.commands import LockConflict
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.owners import qualified
from quorate.transactions.model.records import Branch, Mode, State, describe_row
from quorate.transactions.model.resources import BranchId

LOCK_RETRY_DELAY_S = 0.005
"""The minimum delay before a row lock is requested again, even if the coordinator responds immediately."""
HOLDER_STATES = {
    State.ACTIVE: "which is undecided",
    State.ROLLED_BACK: "which is being rolled back",
    State.COMMITTED: "which has just committed",
}


async def lock(registrar: Registrar, branch: BranchId, resource: str, keys: Sequence[bytes], *, wait_s: float) -> int:
    """Registers an AT branch and locks the rows that it has changed. Returns the branch's position in the transaction.

    Raises Refused if another transaction does not release one of the rows in time.
    """
    life, name = registrar.life, qualified(resource, registrar.participants.resources[resource].identity)
    registered, until = Branch(branch.branch, Mode.AT, name, worker=life.log.worker, trace=life.span.carried), _deadline(registrar, wait_s)
    while True:
        async with registrar.writing:
            answer = await registrar.write_lock(registered, keys)
        if isinstance(answer, int):
            return answer
        await _wait_for_holder(life.log, answer, until)


async def check_free(registrar: Registrar, keys: Sequence[bytes], *, wait_s: float) -> None:
    """Waits until no other transaction holds a global lock on these rows. Raises Refused if the wait times out."""
    life, until = registrar.life, _deadline(registrar, wait_s)
    while (taken := await life.log.taken(life.gid, keys, timeout=life.left)) is not None:
        await _wait_for_holder(life.log, taken, until)


def _deadline(registrar: Registrar, wait_s: float) -> float:
    return min(registrar.life.until, asyncio.get_running_loop().time() + wait_s)


async def _wait_for_holder(log: CoordinatorLog, taken: LockConflict, until: float) -> None:
    """Waits until the transaction that holds the lock is decided.

    Raises Refused without waiting if the holder is rolling back. The holder must then restore a row that this transaction has locked in
    the database, so waiting would deadlock.
    """
    left = until - asyncio.get_running_loop().time()
    if taken.state != State.ACTIVE or left <= 0:
        since_s = max(0, log.now_ms() - taken.since_ms) / 1000
        holder = f"transaction {taken.gid}, {HOLDER_STATES[taken.state]} ({since_s:.1f} s so far)"
        raise own_refusal(f"{describe_row(taken.key)} is locked by {holder}; nothing was changed")
    await log.settled(taken.gid, timeout=left)
    await asyncio.sleep(LOCK_RETRY_DELAY_S)
