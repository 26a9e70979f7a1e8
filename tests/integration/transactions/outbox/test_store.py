"""The outbox table in each database: which relay may claim a message, and which may record its result."""

import asyncio
from dataclasses import replace
from uuid import uuid4

import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest, Unavailable
from quorate.transactions.application.outbox.message import JSON
from quorate.transactions.application.outbox.store import EXAMINED_MAX, RETURNED_MAX, ClaimOrder, OutboxStore, ReturnedMessage
from quorate.transactions.application.outbox.tables import DEAD_LETTERS, OUTBOX, now_ms
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox import scenarios
from tests.integration.transactions.outbox.stores import LONG_S, bodies, message, new_store, send
from tests.support.databases import Server
from tests.support.relay import Lost, relay


async def test_a_message_round_trips_through_the_table(shop: Connections) -> None:
    store = await new_store(shop)
    sent = [message({"café": [1, None]}, key="Zoë"), message(b"\x00\xff" * 100_000)]
    await send(shop, store, *sent)

    assert sent == [each.message for each in await store.claim(10, LONG_S)]


async def test_a_message_is_stored_only_if_its_transaction_committed(shop: Connections) -> None:
    store = await new_store(shop)
    async with AsyncSession(shop.engine) as session:
        await store.add(await session.connection(), message(1), 0)
        await session.rollback()

    assert [] == await store.claim(10, LONG_S)


async def test_a_spread_claim_takes_the_oldest_of_each_topic(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, *(message(number, key="one") for number in range(9)), message("new", topic="invoices"))

    assert [0, "new"] == bodies(await store.claim(2, LONG_S, choice=ClaimOrder.OLDEST_OF_EACH_TOPIC))


async def test_a_claim_is_exclusive_until_its_lease_expires(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, message(1), message(2))

    assert [1] == bodies(await store.claim(1, LONG_S))
    assert [2] == bodies(await store.claim(10, 0))
    [again] = await store.claim(10, LONG_S)
    assert (2, 2, True) == (again.message.body, again.attempts, again.is_abandoned)


async def test_only_one_of_several_concurrent_claims_gets_the_message(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, *(message(number, key="one") for number in range(9)))
    claims = await asyncio.gather(*(store.claim(1, LONG_S) for _ in range(8)))

    assert [[0]] == [bodies(claimed) for claimed in claims if claimed]


async def test_a_claim_waits_for_one_that_has_not_committed(server_shop: Connections) -> None:
    assert [[1], []] == await scenarios.overlapping_claims(server_shop, OutboxStore)


async def test_a_mark_without_the_lease_has_no_effect(shop: Connections) -> None:
    assert [[], [2]] == await scenarios.claims_after_late_marks(shop, OutboxStore)


async def test_a_message_holds_back_the_later_ones_of_its_topic_and_key_and_no_others(shop: Connections) -> None:
    assert [[3, 4, 5], []] == await scenarios.claims_behind_a_message(shop, OutboxStore)


async def test_a_released_message_is_redelivered_with_its_attempt_count_and_a_dead_letter_is_not(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, message(1), message(2), message(3))
    tried, untried, dead = await store.claim(10, LONG_S)
    await store.settle(
        [], [ReturnedMessage(tried, "refused"), ReturnedMessage(untried, is_tried=False), ReturnedMessage(dead, "refused", is_dead=True)]
    )

    assert [(1, 2), (2, 1)] == [(each.message.body, each.attempts) for each in await store.claim(10, LONG_S)]
    async with shop.engine.connect() as connection:
        letters = (await connection.execute(text("SELECT id, attempts, last_error FROM quorate_dead_letters"))).all()
    assert [("id of 3", 1, "refused")] == letters


async def test_a_delayed_message_is_not_due(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, message(1), delay_s=LONG_S)
    await send(shop, store, message(2))

    assert [2] == bodies(await store.claim(10, LONG_S))


async def test_a_message_that_commits_after_later_ones_is_not_skipped(server_shop: Connections) -> None:
    store = await new_store(server_shop)
    async with AsyncSession(server_shop.engine) as session:
        await store.add(await session.connection(), message("first number, last commit"), 0)
        await send(server_shop, store, message("later number"))
        claimed = await store.claim(10, LONG_S)
        await store.settle(claimed, [])
        await session.commit()

    assert ["later number"] == bodies(claimed)
    assert ["first number, last commit"] == bodies(await store.claim(10, LONG_S))


async def test_relays_that_start_together_create_the_tables_once(shop: Connections) -> None:
    await asyncio.gather(*(OutboxStore(shop).create() for _ in range(4)))

    assert [] == await OutboxStore(shop).claim(1, LONG_S)


@pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)
async def test_messages_are_claimed_in_sending_order(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, *(message(number) for number in range(20)))

    assert list(range(20)) == bodies(await store.claim(100, LONG_S))


async def test_a_claim_of_the_least_tried_takes_the_newest_but_only_the_first_of_a_key(shop: Connections) -> None:
    store = await new_store(shop)
    await send(shop, store, message("failed", key="one"), message("failed too"))
    await store.settle([], [ReturnedMessage(each, "refused") for each in await store.claim(10, LONG_S)])
    await send(shop, store, message("older"), message("newer"), message("behind the failed one", key="one"))

    claims = [bodies(await store.claim(1, LONG_S, choice=ClaimOrder.LEAST_TRIED)) for _ in range(5)]
    assert [["newer"], ["older"], ["failed too"], ["failed"], []] == claims


async def test_large_headers_are_stored_whole_or_refused(shop: Connections) -> None:
    store = await new_store(shop)
    sent = replace(message(1), headers={"trace": "x" * 70_000})
    if shop.engine.dialect.name in ("mariadb", "mysql"):
        with pytest.raises(BadRequest, match="headers must be at most 65,535 bytes"):
            await send(shop, store, sent)
    else:
        await send(shop, store, sent)
        assert [sent] == [each.message for each in await store.claim(1, LONG_S)]


@pytest.mark.parametrize("shop", ["mariadb-asyncmy", pytest.param("mysql-asyncmy", marks=pytest.mark.full)], indirect=True)
async def test_the_clock_is_steady_when_daylight_saving_time_ends(shop: Connections) -> None:
    end_s = 1_792_890_000  # 2026-10-25 01:00 UTC, when 03:00 becomes 02:00 in central Europe
    moments_s, zone = [end_s - 1800, end_s + 1800], shop.engine.url.database
    async with shop.engine.begin() as connection:
        id = (await connection.execute(text("INSERT INTO mysql.time_zone (Use_leap_seconds) VALUES ('N')"))).lastrowid
        for statement in (
            f"INSERT INTO mysql.time_zone_name VALUES ('{zone}', {id})",
            f"INSERT INTO mysql.time_zone_transition_type VALUES ({id}, 0, 3600, 0, 'CET'), ({id}, 1, 7200, 1, 'CEST')",
            f"INSERT INTO mysql.time_zone_transition VALUES ({id}, {end_s - 10**7}, 1), ({id}, {end_s}, 0)",
        ):
            await connection.execute(text(statement))
    read_ms = []
    async with shop.engine.connect() as connection:
        for moment_s in moments_s:
            await connection.execute(text(f"SET time_zone = '{zone}', timestamp = {moment_s}.25"))
            read_ms.append(await connection.scalar(select(now_ms(shop.dialect))))

    assert [moment_s * 1000 + 250 for moment_s in moments_s] == read_ms


@pytest.mark.full
async def test_every_kind_of_claim_copes_with_many_keys_that_are_held_back(server_shop: Connections) -> None:
    """Comparing each waiting message with each failed one would exceed the time limit of the claim's transaction."""
    store = await new_store(server_shop)
    row = {"id": "", "topic": "orders", "headers": "{}", "content_type": JSON, "body": b"1", "created_at": 0}
    failed = [row | {"ordering_key": str(key), "attempts": 1, "due_at": 2**50} for key in range(2_000)]
    waiting = [row | {"ordering_key": str(number % 4_000), "attempts": 0, "due_at": 0} for number in range(EXAMINED_MAX)]
    async with server_shop.engine.begin() as connection:
        await connection.execute(insert(OUTBOX), failed + waiting)

    for choice in ClaimOrder:
        assert [True] * 10 == [int(str(each.message.key)) >= 2_000 for each in await store.claim(10, LONG_S, choice=choice)]


async def test_results_are_recorded_in_bounded_transactions_of_a_few_statements(shop: Connections) -> None:
    store, count = await new_store(shop), RETURNED_MAX + 20
    async with store.transaction() as connection:
        await connection.execute(store.insert, [store.row(message(number), 0) for number in range(count)])
    claimed = [each for size in (5, 10, count) for each in await store.claim(size, LONG_S)]
    returned = [ReturnedMessage(each, f"error {each.seq}", is_dead=each.seq % 2 == 0) for each in claimed[10:]]
    writes: list[tuple[str, int]] = []

    @event.listens_for(shop.engine.sync_engine, "before_cursor_execute")
    def record(connection, cursor, statement: str, parameters, context, is_many: bool) -> None:
        if OUTBOX.name in statement:
            writes.append((statement.split()[0], len(parameters) if is_many else 1))

    await store.settle(claimed[:10], returned)

    event.remove(shop.engine.sync_engine, "before_cursor_execute", record)
    assert [("UPDATE", RETURNED_MAX), ("INSERT", 1), ("DELETE", 1), ("UPDATE", 10), ("INSERT", 1), ("DELETE", 1)] == writes
    async with store.transaction() as connection:
        for table in OUTBOX, DEAD_LETTERS:
            expected = [(each.claimed.seq, each.error) for each in returned if each.is_dead == (table is DEAD_LETTERS)]
            assert expected == list(await connection.execute(select(table.c.seq, table.c.last_error).order_by(table.c.seq)))


@pytest.mark.parametrize(
    ("kind", "driver", "options", "query", "expected"),
    [
        ("mariadb", "asyncmy", "", "", "🚫 宛"),
        ("mariadb", "asyncmy", "", "?charset=utf8", r"\U0001f6ab \u5b9b"),
        *(
            pytest.param(*each, r"\U0001f6ab \u5b9b", marks=pytest.mark.full)
            for each in [
                ("mariadb", "aiomysql", "", "?charset=latin1"),
                ("postgresql", "asyncpg", "TEMPLATE template0 ENCODING LATIN1", ""),
                ("postgresql", "psycopg", "TEMPLATE template0 ENCODING LATIN1", ""),
            ]
        ),
    ],
)
async def test_an_error_is_escaped_only_if_the_database_cannot_store_it(request, kind, driver, options, query, expected) -> None:
    server, name = request.getfixturevalue(kind), f"t{uuid4().hex}"
    await server.execute(f"CREATE DATABASE {name} {options}")
    shop = Connections("shop", server.url(name, driver) + query)
    store = await new_store(shop)
    await send(shop, store, message("good"), message("bad"))
    good, bad = await store.claim(2, LONG_S)

    await store.settle([good], [ReturnedMessage(bad, "🚫 宛", is_dead=True)])

    async with shop.engine.connect() as connection:
        assert [expected] == list(await connection.scalars(select(DEAD_LETTERS.c.last_error)))
        assert [] == list(await connection.scalars(select(OUTBOX.c.seq)))
    await shop.close()


async def test_an_unacknowledged_claim_uses_up_no_attempt(postgresql: Server) -> None:
    url = postgresql.url(await postgresql.new_database(), "asyncpg")
    async with relay(postgresql.port) as between:
        shop = Connections("shop", url.replace(f":{postgresql.port}/", f":{between.port}/"))
        store = await new_store(shop)
        await send(shop, store, message(1))
        between.lose(Lost.ANSWER, "; COMMIT", after="UPDATE quorate_outbox")
        with pytest.raises(Unavailable):
            await store.claim(1, LONG_S)

        assert [(1, False)] == [(each.attempts, each.is_abandoned) for each in await store.claim(1, LONG_S)]
        await shop.close()
