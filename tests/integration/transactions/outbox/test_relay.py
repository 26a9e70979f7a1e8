"""The relay between a database and a receiver that fails on request: nothing is lost, order is kept, and a consumer acts once."""

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import IN_FLIGHT_MAX, PROBE_COUNT, RelaySettings
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox import scenarios
from tests.integration.transactions.outbox.receivers import FAST, Receiver, relaying
from tests.support.transactions.outbox.backlog import backlog, send, until_empty
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


async def test_a_message_is_published_and_leaves_the_table(shop: Connections) -> None:
    receiver = Receiver()
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, 1, 2)
        await receiver.until_received(1, 2)

    assert 0 == await backlog(shop)


async def test_a_message_committed_before_a_crash_is_published_by_the_next_relay(shop: Connections) -> None:
    async with relaying(shop, None) as outbox:
        await send(outbox, shop, 1)
    receiver = Receiver()
    async with relaying(shop, receiver):
        await receiver.until_received(1)


async def test_a_message_that_is_published_twice_takes_effect_once(shop: Connections) -> None:
    """The first relay dies after it has published, and before it can record that."""
    inbox, billed = Inbox(shop), []

    async def bill(body: object) -> None:
        async with AsyncSession(shop.engine) as session, session.begin():
            if await inbox.is_first_delivery(session, "billing", f"order {body}"):
                billed.append(body)

    receiver = Receiver(bill)
    async with relaying(shop, None) as outbox:
        await send(outbox, shop, 1)
    [claimed] = await OutboxStore(shop).claim(1, lease_s=0)
    await receiver.publish("orders", claimed.message)
    async with relaying(shop, receiver):
        await until(lambda: [1, 1] == receiver.received)

    assert [1] == billed
    assert 0 == await backlog(shop)


async def test_an_effect_that_is_rolled_back_leaves_the_message_unprocessed(shop: Connections) -> None:
    assert [True, True, False] == await scenarios.deliveries_after_a_rollback(shop, Inbox)


async def test_a_refused_message_blocks_its_key_until_it_is_a_dead_letter(shop: Connections) -> None:
    async def refuse_the_poison(body: object) -> None:
        if body == "poison":
            raise ValueError("no such customer")

    receiver = Receiver(refuse_the_poison)
    async with relaying(shop, receiver) as outbox:
        async with AsyncSession(shop.engine) as session, session.begin():
            for body, key in ("poison", "one"), ("behind it", "one"), ("another key", "two"), ("no key", None):
                await outbox.send(session, "orders", body, key=key)
        await receiver.until_received("behind it", "another key", "no key")

    assert 3 == receiver.attempts["poison"]
    assert "behind it" == receiver.received[-1]
    async with shop.engine.connect() as connection:
        letters = (await connection.execute(text("SELECT attempts, last_error FROM quorate_dead_letters"))).all()
    assert [(3, "ValueError: no such customer")] == letters


async def test_messages_of_one_key_are_published_in_order_whatever_fails(shop: Connections) -> None:
    failed = set()

    async def fail_each_third_once(body: object) -> None:
        await asyncio.sleep(0)
        if isinstance(body, int) and body % 3 == 0 and body not in failed:
            failed.add(body)
            raise ValueError("not yet")

    receiver = Receiver(fail_each_third_once)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, *range(30), key="one")
        await receiver.until_received(*range(30))

    assert list(range(30)) == receiver.received


async def test_during_a_broker_outage_few_messages_are_tried_and_none_becomes_a_dead_letter(shop: Connections) -> None:
    is_unavailable, trying, at_once = True, 0, []

    async def answer(body: object) -> None:
        nonlocal trying
        if is_unavailable:
            trying += 1
            at_once.append(trying)
            await asyncio.sleep(0)
            trying -= 1
            raise ConnectionRefusedError("the broker is restarted")

    receiver = Receiver(answer)
    async with relaying(shop, None) as outbox:
        await send(outbox, shop, *range(1000))
    async with relaying(shop, receiver):
        await until(lambda: len(at_once) > IN_FLIGHT_MAX + 20)
        is_unavailable = False
        await receiver.until_received(*range(1000))

    assert max(at_once[IN_FLIGHT_MAX:]) <= PROBE_COUNT
    assert 0 == await backlog(shop)


async def test_an_unavailable_topic_does_not_block_others(shop: Connections) -> None:
    received = asyncio.Event()

    async def publish(topic: str, message: OutboxMessage) -> None:
        if topic != "orders":
            raise ConnectionError("no stream takes it")
        received.set()

    outbox = Outbox(shop, None, FAST)
    await outbox.start()
    async with AsyncSession(shop.engine) as session, session.begin():
        for number in range(IN_FLIGHT_MAX + 50):
            await outbox.send(session, "odrers", number)
    await send(outbox, shop, "behind them")
    await outbox.stop()
    relay = Outbox(shop, publish, FAST)
    await relay.start()
    async with asyncio.timeout(PATIENCE_S):
        await received.wait()
    await relay.stop()


async def test_a_long_outage_does_not_make_a_message_a_dead_letter(shop: Connections) -> None:
    """This holds even if the message is then refused once, or if a process dies while holding it."""
    errors: list[Exception] = [ConnectionError("the broker is unavailable")] * 10 + [ValueError("it has just started")]
    is_unavailable = False

    async def answer(body: object) -> None:
        if is_unavailable:
            raise ConnectionError("the broker is unavailable again")
        if errors:
            raise errors.pop(0)

    receiver = Receiver(answer)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, 1)
        await receiver.until_received(1)

    is_unavailable = True
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, 2)
        await until(lambda: receiver.attempts[2] >= 10)
    is_unavailable = False
    await until(lambda: OutboxStore(shop).claim(1, lease_s=0), "the message is due again")
    async with relaying(shop, receiver):
        await receiver.until_received(2)


@pytest.mark.parametrize("error", [ValueError("no file \udc80"), asyncio.CancelledError()], ids=["not UTF-8", "cancelled"])
async def test_any_publish_exception_is_recorded_and_the_message_becomes_a_dead_letter(shop: Connections, error: BaseException) -> None:
    async def fail(body: object) -> None:
        if body == "poison":
            raise error

    receiver = Receiver(fail)
    async with relaying(shop, receiver) as outbox:
        await send(outbox, shop, "poison", "another")
        await until_empty(shop)

    assert {"poison": FAST.attempts, "another": 1} == receiver.attempts


async def test_a_message_without_an_answer_delays_no_other(shop: Connections) -> None:
    is_answered = asyncio.Event()

    async def hang(body: object) -> None:
        if body == "hangs":
            await is_answered.wait()

    receiver = Receiver(hang)
    async with relaying(shop, receiver, RelaySettings(attempts=3, lease_s=3_600, backoff_s_max=0.01)) as outbox:
        await send(outbox, shop, "hangs", *range(100))
        await receiver.until_received(*range(100))
        assert (1, False) == (receiver.attempts["hangs"], "hangs" in receiver.received)
        is_answered.set()


async def test_a_message_without_an_answer_is_retried_and_kept(shop: Connections) -> None:
    receiver = Receiver(lambda body: asyncio.Event().wait())
    async with relaying(shop, receiver, RelaySettings(attempts=1_000, lease_s=0.5, backoff_s_max=0.01)) as outbox:
        await send(outbox, shop, "hangs")
        await until(lambda: receiver.attempts["hangs"] > 1)

    assert 1 == await backlog(shop)


async def test_several_relays_share_the_work_and_each_message_is_published_once(shop: Connections) -> None:
    receivers = [Receiver() for _ in range(3)]
    async with relaying(shop, receivers[0]) as outbox, relaying(shop, receivers[1]), relaying(shop, receivers[2]):
        for start in range(0, 1000, 100):
            await send(outbox, shop, *range(start, start + 100))
        await until(lambda: sum(len(receiver.received) for receiver in receivers) >= 1000)

    assert list(range(1000)) == sorted(body for receiver in receivers for body in receiver.received if isinstance(body, int))


async def test_a_stopped_relay_releases_its_claims(shop: Connections) -> None:
    may_end = asyncio.Event()

    async def answer(body: object) -> None:
        await may_end.wait()

    first, second = Receiver(answer), Receiver()
    outbox = Outbox(shop, first.publish, FAST)
    await outbox.start()
    await send(outbox, shop, *range(9), key="one")
    await until(lambda: first.attempts.total() == 1)
    stopping = asyncio.create_task(outbox.stop())
    await asyncio.sleep(0)
    may_end.set()
    await stopping
    async with relaying(shop, second):
        await second.until_received(8)

    assert ([0], list(range(1, 9))) == (first.received, second.received)


async def test_a_message_that_kills_its_relay_each_time_becomes_a_dead_letter(shop: Connections) -> None:
    async with relaying(shop, None) as outbox:
        await send(outbox, shop, "deadly", "behind it", key="one")
    for _ in range(FAST.attempts):
        await OutboxStore(shop).claim(1, lease_s=0)
    receiver = Receiver()
    async with relaying(shop, receiver):
        await receiver.until_received("behind it")

    assert ["behind it"] == receiver.received
