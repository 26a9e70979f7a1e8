"""Sending in transactions of every kind, and how other processes learn of it."""

import asyncio
from contextlib import AsyncExitStack
from functools import reduce
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest
from quorate.transactions import Coordinator, OutboxMessage
from quorate.transactions.application.outbox.message import SIZE_MAX
from quorate.transactions.application.outbox.notifications import listen
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import SqlDatabase
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.support.waiting import PATIENCE_S

SETTINGS = RelaySettings(attempts=3, lease_s=60, backoff_s_max=1)


async def sender(shop: Connections, closing: AsyncExitStack) -> Outbox:
    """The sender of a process that has no relay."""
    outbox = Outbox(shop, None, SETTINGS)
    await outbox.start()
    closing.push_async_callback(outbox.stop)
    return outbox


@pytest.mark.parametrize("commit", [True, False])
async def test_a_message_follows_the_decision_about_a_prepared_branch(
    server_shop: Connections, closing: AsyncExitStack, commit: bool
) -> None:
    database, branch = SqlDatabase("shop", server_shop.engine), new_branch()
    await database.open(COORDINATOR)
    closing.push_async_callback(database.close)
    outbox, store = await sender(server_shop, closing), OutboxStore(server_shop)
    work = await database.begin(branch, timeout=PATIENCE_S)
    await outbox.send(work.session, "orders", 1)
    await work.prepare()
    before = await store.claim(10, 0)
    await database.finish(branch, commit=commit, details=work.details)

    assert [] == before
    assert ([1] if commit else []) == [each.message.body for each in await store.claim(10, 0)]


@pytest.mark.parametrize("server_shop", ["postgresql-asyncpg", "postgresql-psycopg"], indirect=True)
async def test_a_commit_wakes_the_relays_of_other_processes(server_shop: Connections, closing: AsyncExitStack) -> None:
    woken = asyncio.Event()
    listening = asyncio.create_task(listen(server_shop, woken.set))
    async with asyncio.timeout(PATIENCE_S):
        await woken.wait()  # the relay is listening now
        assert 0 == server_shop.engine.pool.checkedout(), "the listener would exhaust a pool of one connection"
        woken.clear()
        outbox = await sender(server_shop, closing)
        async with AsyncSession(server_shop.engine) as session, session.begin():
            await outbox.send(session, "orders", 1)
        await woken.wait()
    listening.cancel()
    await asyncio.wait([listening])


@pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)
async def test_data_that_cannot_be_sent_is_refused_with_the_reason(shop: Connections, closing: AsyncExitStack) -> None:
    outbox, other = await sender(shop, closing), Connections("other", shop.engine.url)
    closing.push_async_callback(other.close)
    async with AsyncSession(shop.engine) as session, AsyncSession(other.engine) as elsewhere:
        for refused, output in (
            (lambda: outbox.send(session, "orders", object()), "bytes or a JSON-serializable value"),
            (lambda: outbox.send(session, "orders", float("nan")), "JSON-serializable value"),
            (lambda: outbox.send(session, "orders", bytes(SIZE_MAX + 1)), "store the data elsewhere and send a reference to it"),
            (lambda: outbox.send(session, "orders", {("shirt", "L"): 2}), "JSON-serializable value"),
            (lambda: outbox.send(session, "orders", reduce(lambda inner, _: [inner], range(200_000), [])), "JSON-serializable value"),
            (lambda: outbox.send(session, "orders", 1, headers={"trace": b"1"}), "headers must be a mapping from strings to strings"),
            (lambda: outbox.send(session, "", 1), "topic must be 1 to 255 characters"),
            (lambda: outbox.send(session, "orders", 1, key="x" * 256), "key must be 1 to 255 characters"),
            (lambda: outbox.send(session, "orders", 1, delay=-1), "delay must be at least 0"),
            (lambda: outbox.send(elsewhere, "orders", 1), "create it from shop.engine"),
        ):
            with pytest.raises(BadRequest, match=output):
                await refused()


async def test_a_relay_can_publish_to_the_topics_of_its_own_coordinator(tmp_path: Path) -> None:
    tx = Coordinator(data=tmp_path / "log", service="shop")
    shop = tx.database("shop", f"sqlite+aiosqlite:///{tmp_path}/shop.db", mode="local")

    async def publish(topic: str, message: OutboxMessage) -> None:
        await tx.send(topic, message.body, id=message.id)

    outbox = shop.outbox(publish)
    async with tx, asyncio.timeout(PATIENCE_S):
        async with AsyncSession(shop.engine) as session, session.begin():
            await outbox.send(session, "orders", {"order": 7})
        async for message in tx.messages("orders", group="billing"):
            assert {"order": 7} == message.body
            await message.ack()
            break
        assert 0 == (await outbox.status()).dead


async def test_an_outbox_is_declared_once_and_before_the_coordinator_is_entered(tmp_path: Path) -> None:
    tx = Coordinator(data=tmp_path / "log", service="shop")
    shop = tx.database("shop", f"sqlite+aiosqlite:///{tmp_path}/shop.db", mode="local")
    shop.outbox()
    with pytest.raises(BadRequest, match="already has an outbox"):
        shop.outbox()
    async with tx:
        with pytest.raises(BadRequest, match="must be declared before"):
            shop.outbox()
