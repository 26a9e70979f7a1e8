"""The exact numbers of transactions in which the outbox relay claims and deletes messages."""

import asyncio
from collections.abc import Sequence

import pytest

from quorate.transactions.application.outbox import relay
from quorate.transactions.application.outbox.store import ClaimedMessage, OutboxStore, ReturnedMessage
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.receivers import Receiver, relaying
from tests.support.transactions.outbox.backlog import backlog, send, until_empty
from tests.support.transactions.outbox.databases import shop
from tests.support.waiting import until

__all__ = ["shop"]

pytestmark = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)

NEVER_S = 3_600


@pytest.mark.parametrize("key", ["customer-7", None])
async def test_messages_that_are_claimed_together_are_deleted_together(
    shop: Connections, key: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    deleted_counts, settle = [], OutboxStore.settle

    async def counted(store: OutboxStore, published: Sequence[ClaimedMessage], returned: Sequence[ReturnedMessage]) -> None:
        deleted_counts.extend([len(published)] if published else [])
        await settle(store, published, returned)

    async def take_turns(body: object) -> None:
        for _ in range(int(str(body))):
            await asyncio.sleep(0)

    monkeypatch.setattr(OutboxStore, "settle", counted)
    monkeypatch.setattr(relay, "SETTLE_DELAY_S", NEVER_S)
    monkeypatch.setattr(relay, "CHAIN_DELAY_S", NEVER_S)
    receiver = Receiver(take_turns)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, *range(20), key=key)
        await until_empty(shop)

    assert (list(range(20)), [20]) == (receiver.received, deleted_counts)


@pytest.mark.parametrize("is_same_batch", [False, True])
async def test_a_slow_message_does_not_hold_back_another_key(
    shop: Connections, is_same_batch: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a message that was claimed together with the slow one waits for `SETTLE_DELAY_S`."""
    released = asyncio.Event()

    async def hold_the_slow(body: object) -> None:
        if body == "slow":
            await released.wait()

    monkeypatch.setattr(relay, "POLL_INTERVAL_S", NEVER_S)
    monkeypatch.setattr(relay, "CHAIN_DELAY_S", NEVER_S)
    if not is_same_batch:
        monkeypatch.setattr(relay, "SETTLE_DELAY_S", NEVER_S)
    async with relaying(shop, None) as outbox:
        await send(outbox, shop, "slow", key="a")
        await send(outbox, shop, *["first"] * is_same_batch, key="b")
    receiver = Receiver(hold_the_slow)
    async with relaying(shop, receiver) as outbox:
        await until(lambda: receiver.attempts["slow"])
        for body in range(3):
            await send(outbox, shop, body, key="b")
            await receiver.until_received(body)
        released.set()
        await until_empty(shop)

    assert 0 == await backlog(shop)


@pytest.mark.full
async def test_a_published_message_is_deleted_while_a_later_one_of_its_key_hangs(shop: Connections) -> None:
    released = asyncio.Event()

    async def hold_the_slow(body: object) -> None:
        if body == "slow":
            await released.wait()

    async def has_two_left() -> bool:
        return 2 == await backlog(shop)

    async with relaying(shop, Receiver(hold_the_slow)) as outbox:
        await send(outbox, shop, 1, 2, "slow", 3, key="a")
        await until(has_two_left)
        released.set()
