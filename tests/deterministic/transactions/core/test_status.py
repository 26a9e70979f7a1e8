"""`Coordinator.status` follows a transaction from its first log entry to its end."""

import asyncio
from contextlib import suppress

from quorate.transactions import BranchStatus, Outcome, TransactionStatus
from tests.support.transactions.simulated_shop import shop, simulated

__all__ = ["shop"]


@simulated
async def test_the_status_says_what_a_rollback_waits_for(shop):
    errors = [OSError("the airline is down")]

    @shop.email.cancel
    async def apologize():
        if errors:
            raise errors[0]

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin(label="order 7") as tx:
                assert await shop.coordinator.status(tx.gid) is None
                await shop.email()
                running = await shop.coordinator.status(tx.gid)
                raise LookupError("sold out")
        await asyncio.sleep(5)
        waiting = await shop.coordinator.status(tx.gid)
        errors.clear()
        await shop.coordinator.outcome(tx.gid, timeout=30)
        ended = await shop.coordinator.status(tx.gid)

    assert (Outcome.UNDECIDED, (BranchStatus("email.1", "action email", "open"),)) == (running.outcome, running.branches)
    assert (Outcome.ROLLED_BACK, Outcome.ROLLING_BACK, False) == (waiting.decision, waiting.outcome, waiting.is_finished)
    assert "sold out" in waiting.reason and "the airline is down" in waiting.waits_for
    assert TransactionStatus(Outcome.ROLLED_BACK, Outcome.ROLLED_BACK, is_finished=True, label="order 7") == ended


@simulated
async def test_the_branch_of_a_group_has_the_name_of_its_keys(shop):
    events = []
    async with shop.coordinator, shop.begin(on_event=events.append):
        await shop.keys.put("a", "1")

    assert shop.keys.name == events[0].branch
