"""Scenarios that each depend on one rule of the outbox. They run with the real classes, and in test_ablations.py without the rule."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.store import OutboxStore, ReturnedMessage
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.stores import LONG_S, bodies, message, new_store, send
from tests.support.transactions.sql.lock_waits import has_lock_wait
from tests.support.waiting import PATIENCE_S, until


async def overlapping_claims(shop: Connections, kind: type[OutboxStore]) -> list[list[object]]:
    """What two claims get if the first commits only when the second waits for one of its locks."""
    has_claimed, may_commit = asyncio.Event(), asyncio.Event()

    class SlowToCommit(kind):
        @asynccontextmanager
        async def transaction(self) -> AsyncIterator[AsyncConnection]:
            async with super().transaction() as connection:
                yield connection
                has_claimed.set()
                await may_commit.wait()

    store = await new_store(shop, kind)
    await send(shop, store, message(1, key="one"), message(2, key="one"))
    with patch("quorate.transactions.application.outbox.store.TRANSACTION_TIMEOUT_S", PATIENCE_S):
        async with asyncio.TaskGroup() as claims:
            first = claims.create_task(SlowToCommit(shop).claim(1, LONG_S))
            await has_claimed.wait()
            second = claims.create_task(store.claim(1, LONG_S))
            await until(lambda: has_lock_wait(shop.engine), "the second claim waits for the first")
            may_commit.set()
    return [bodies(first.result()), bodies(second.result())]


async def claims_after_late_marks(shop: Connections, kind: type[OutboxStore]) -> list[list[object]]:
    """What can be claimed after a relay without the lease has marked the first message of a key, and after the lease's owner has."""
    store = await new_store(shop, kind)
    await send(shop, store, message(1, key="one"), message(2, key="one"))
    [late] = await store.claim(1, 0)
    [owned] = await store.claim(1, LONG_S)

    await store.settle([late], [])
    await store.settle([], [ReturnedMessage(late, "refused")])
    await store.settle([], [ReturnedMessage(late, "refused", is_dead=True)])
    after_late = await store.claim(10, LONG_S)
    await store.settle([owned], [])
    return [bodies(after_late), bodies(await store.claim(10, LONG_S))]


async def claims_behind_a_message(shop: Connections, kind: type[OutboxStore]) -> list[list[object]]:
    """What can be claimed while message 1 is being published, and while it waits for a retry. Only message 2 has its topic and key."""
    store = await new_store(shop, kind)
    later = [message(2, key="one"), message(3, key="two"), message(4, key="one", topic="bills"), message(5)]
    await send(shop, store, message(1, key="one"), *later)

    [first] = await store.claim(1, LONG_S)
    others = await store.claim(10, LONG_S)
    await store.settle(others, [ReturnedMessage(first, "refused", backoff_s=LONG_S)])
    return [bodies(others), bodies(await store.claim(10, LONG_S))]


async def deliveries_after_a_rollback(shop: Connections, kind: type[Inbox]) -> list[bool]:
    """Whether a message is new in each of three transactions, of which the first is rolled back."""
    inbox, is_new = kind(shop), []
    for commits in (False, True, True):
        async with AsyncSession(shop.engine) as session:
            is_new.append(await inbox.is_first_delivery(session, "billing", "1"))
            await (session.commit() if commits else session.rollback())
    return is_new
