"""An unclassified error of a publisher: an outage makes no dead letters of the backlog, and a bad message does not block others forever."""

import asyncio

import pytest
from sqlalchemy import text

from quorate.transactions import MessageRejected
from quorate.transactions.application.outbox.relay import BATCH_MAX, RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.receivers import FAST, Receiver, relaying
from tests.support.transactions.outbox.backlog import send, until_empty
from tests.support.waiting import until

pytestmark = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


async def fail_on_negative(body: object) -> None:
    await asyncio.sleep(0)
    if isinstance(body, int) and body < 0:
        raise KeyError(body)


async def dead_letters(shop: Connections) -> list[bytes]:
    async with shop.engine.connect() as connection:
        return list(await connection.scalars(text("SELECT body FROM quorate_dead_letters ORDER BY seq")))


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("key", "attempts"), [(None, 3), ("one", 3), (None, 1), ("one", 1)])
async def test_an_outage_with_an_unknown_error_makes_no_dead_letters(shop: Connections, key: str | None, attempts: int) -> None:
    async def answer(body: object) -> None:
        # The outage ends with an attempt of the oldest message. If it ended during a lookahead, the messages that had just failed could not
        # be told from bad ones (see `FailureClassifier.take_lookahead`).
        if body != "before" and receiver.attempts[0] <= 2 * attempts + 1:
            raise RuntimeError("503 Service Unavailable")

    receiver = Receiver(answer)
    async with relaying(shop, receiver, RelaySettings(attempts, lease_s=60, backoff_s_max=0.01)) as outbox:
        await send(outbox, shop, "before")
        await receiver.until_received("before")
        await send(outbox, shop, *range(10), key=key)
        await until_empty(shop)

    assert [] == await dead_letters(shop)
    assert list(range(10)) == (receiver.received[1:] if key else sorted(receiver.received[1:]))


async def test_a_wrapped_network_error_makes_no_dead_letter_of_the_only_message(shop: Connections) -> None:
    async def answer(body: object) -> None:
        if receiver.attempts[body] <= 2 * FAST.attempts:
            raise RuntimeError("all connection attempts failed") from ConnectionRefusedError()

    receiver = Receiver(answer)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, 1)
        await until_empty(shop)

    assert ([1], []) == (receiver.received, await dead_letters(shop))


async def test_an_outage_makes_at_most_one_dead_letter_of_messages_that_come_one_by_one(shop: Connections) -> None:
    receiver = Receiver(fail_on_negative)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, -1)
        await until_empty(shop)
        await send(outbox, shop, -2)
        await until(lambda: receiver.attempts[-2] > FAST.attempts + 1)

    assert ([b"-1"], FAST.attempts) == (await dead_letters(shop), receiver.attempts[-1])


@pytest.mark.parametrize(
    ("sent", "key"),
    [([-1, 1, -2, -3, 2, -4], None), ([-1, 1, 2], "one"), ([-1, -2, -3, 1, 2], "one")],
    ids=["among good ones", "first of its key", "several in a row"],
)
async def test_bad_messages_become_dead_letters_without_further_traffic(shop: Connections, sent: list[int], key: str | None) -> None:
    receiver = Receiver(fail_on_negative)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, *sent, key=key)
        await until_empty(shop)

    assert [1, 2] == receiver.received
    assert [str(body).encode() for body in sent if body < 0] == await dead_letters(shop)


@pytest.mark.parametrize("count", [2, pytest.param(4 * BATCH_MAX, marks=pytest.mark.full)])
async def test_bad_messages_alone_become_dead_letters_once_others_are_published(shop: Connections, count: int) -> None:
    receiver = Receiver(fail_on_negative)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, *range(-count, 0))
        await until(lambda: receiver.attempts[-count] > FAST.attempts or len(receiver.attempts) > BATCH_MAX)
        assert [] == await dead_letters(shop)

        async def publish_another() -> bool:
            await send(outbox, shop, body := len(receiver.received))
            await receiver.until_received(body)
            return len(await dead_letters(shop)) == count

        await until(publish_another)


async def test_rejected_messages_become_dead_letters_even_if_nothing_is_published(shop: Connections) -> None:
    async def reject(body: object) -> None:
        raise MessageRejected("no such customer")

    receiver = Receiver(reject)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, 1, 2, 3)
        await until_empty(shop)

    assert dict.fromkeys([1, 2, 3], FAST.attempts) == receiver.attempts


@pytest.mark.parametrize("damage", ["""headers = '{"who": "Zo'""", "headers = '7'", "body = x'7bff'"])
async def test_stored_messages_that_cannot_be_decoded_are_set_aside(shop: Connections, damage: str) -> None:
    async with relaying(shop, None) as outbox:
        await send(outbox, shop, 1, 2, 3, key="one")
    async with shop.engine.begin() as connection:
        await connection.execute(text(f"UPDATE quorate_outbox SET {damage} WHERE seq < 3"))
    receiver = Receiver()
    async with relaying(shop, receiver):
        await until_empty(shop)

    assert ([3], 2) == (receiver.received, len(await dead_letters(shop)))


async def test_an_error_without_a_printable_message_does_not_stop_the_relay(shop: Connections) -> None:
    class Unprintable(Exception):
        def __str__(self) -> str:
            raise AttributeError("response")

    async def fail_once(body: object) -> None:
        if receiver.attempts[body] == 1:
            raise Unprintable

    receiver = Receiver(fail_once)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, 1)
        await receiver.until_received(1)
