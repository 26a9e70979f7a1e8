"""No statement of the relay, the administration or the clean-up waits for an application's open transaction.

A statement that did wait would time out here, because the transaction stays open until the test has ended.
"""

from contextlib import AsyncExitStack

import pytest
from sqlalchemy import func, insert, select
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.clock import unix_ms
from quorate.transactions.application.outbox.administration import OutboxAdministration
from quorate.transactions.application.outbox.inbox import REMOVED_MAX, Inbox
from quorate.transactions.application.outbox.relay import BATCH_MAX, IN_FLIGHT_MAX
from quorate.transactions.application.outbox.store import ClaimOrder, OutboxStore, ReturnedMessage
from quorate.transactions.application.outbox.tables import INBOX, OUTBOX
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import SqlDatabase
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.integration.transactions.outbox.stores import LONG_S, message, new_store, send


async def leave_open(shop: Connections, store: OutboxStore, closing: AsyncExitStack) -> None:
    session = await closing.enter_async_context(AsyncSession(shop.engine))
    await store.add(await session.connection(), message("open"), 0)


async def leave_prepared(shop: Connections, store: OutboxStore, closing: AsyncExitStack) -> None:
    database, branch = SqlDatabase("shop", shop.engine), new_branch()
    await database.open(COORDINATOR)
    closing.push_async_callback(database.close)
    work = await database.begin(branch, timeout=LONG_S)
    await store.add(await work.session.connection(), message("prepared"), 0)
    await work.prepare()
    closing.push_async_callback(database.finish, branch, commit=False, details=work.details)


@pytest.mark.parametrize("count", [30, pytest.param(10 * IN_FLIGHT_MAX, marks=pytest.mark.full)])
async def test_the_backlog_is_processed_between_open_senders(server_shop: Connections, closing: AsyncExitStack, count: int) -> None:
    store, administration = await new_store(server_shop), OutboxAdministration(server_shop)
    for leave in leave_open, leave_prepared:
        await leave(server_shop, store, closing)
        await send(server_shop, store, *(message(number) for number in range(count // 2)))
    await leave_open(server_shop, store, closing)

    for choice in ClaimOrder:
        await store.settle([], [ReturnedMessage(each, is_tried=False) for each in await store.claim(10, LONG_S, choice=choice)])
    first, second, *others = await store.claim(BATCH_MAX, LONG_S)
    await store.settle(others, [ReturnedMessage(first, "refused", is_dead=True), ReturnedMessage(second, "refused", is_dead=True)])
    moved = await administration.retry([first.message.id]), await administration.drop([])
    published_count = len(others)
    while claimed := await store.claim(BATCH_MAX, LONG_S):
        await store.settle(claimed, [])
        published_count += len(claimed)
    survey = await administration.status()

    assert ((1, 1), count - 1, 0, 0) == (moved, published_count, survey.waiting, survey.dead)


@pytest.mark.full
async def test_the_messages_of_several_claims_become_dead_letters_between_open_senders(server_shop: Connections, closing) -> None:
    store, claimed = await new_store(server_shop), []
    for _ in range(3):
        await send(server_shop, store, *map(message, range(10)))
        await leave_open(server_shop, store, closing)
        claimed += await store.claim(BATCH_MAX, LONG_S)

    await store.settle([], [ReturnedMessage(each, "refused", is_dead=True) for each in claimed])

    survey = await OutboxAdministration(server_shop).status()
    assert (0, 30) == (survey.waiting, survey.dead)


@pytest.mark.parametrize("count", [30, pytest.param(10 * REMOVED_MAX + 1, marks=pytest.mark.full)])
async def test_old_inbox_rows_are_removed_beside_an_open_consumer(server_shop: Connections, count: int) -> None:
    inbox = Inbox(server_shop)
    async with AsyncSession(server_shop.engine) as consumer:
        await inbox.is_first_delivery(consumer, "billing", "2 is open")
        async with server_shop.engine.begin() as connection:
            await connection.execute(insert(INBOX), [{"consumer": "billing", "message_id": str(id), "seen_at": 1} for id in range(count)])
            await inbox.is_first_delivery(connection, "billing", "recent")
        async with server_shop.control() as connection:
            assert 0 == await inbox.remove_old(connection, 0), "the database's clock alone deletes nothing"
            while await inbox.remove_old(connection, unix_ms()) == REMOVED_MAX:
                pass

            assert 1 == await connection.scalar(select(func.count()).select_from(INBOX))


async def test_the_first_use_of_the_inbox_may_follow_a_read(server_shop: Connections) -> None:
    """The inbox's table is then newer than the transaction's snapshot."""
    store = await new_store(server_shop)
    async with AsyncSession(server_shop.engine) as session, session.begin():
        await store.add(await session.connection(), message(1), 0)
        await session.execute(select(func.count()).select_from(OUTBOX))

        assert [True, False] == [await Inbox(server_shop).is_first_delivery(session, "billing", "1") for _ in range(2)]
