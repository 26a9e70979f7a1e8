"""A thousand durable orders on real nodes, processes and PostgreSQL."""

import asyncio
import signal
import sys
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest

from quorate import connect
from quorate.errors import Unavailable, Uncertain
from quorate.transactions import RolledBack
from quorate.transactions.model.records import GROUP
from tests.full.transactions.sagas import shop
from tests.support.cluster.processes import STEADY, running_cluster
from tests.support.databases import postgresql
from tests.support.transactions.services import sql
from tests.support.waiting import until

__all__ = ["postgresql"]

ORDER_COUNT, ROUND_COUNT = 1_000, 20
DEPLOYMENT, PAUSE, FAILOVERS = (9, 10, 11), 15, (5, 13)
"""The rounds in which a worker gets SIGTERM or SIGSTOP instead of SIGKILL, and those in which the leader is killed too."""


async def retried(call):
    async def has_succeeded():
        with suppress(Unavailable, Uncertain):
            return [await call()]

    await until(has_succeeded, "the cluster accepts the request")


@pytest.mark.every_engine
@pytest.mark.timeout(900)
async def test_orders_end_with_the_right_stock_and_money_under_kills_and_a_rolling_deployment(postgresql, tmp_path):
    stock, bank = [postgresql.url(await postgresql.new_database(), "asyncpg") for _ in range(2)]
    await sql(bank, "CREATE TABLE payment (ordered INT, cents INT)")
    await sql(
        stock,
        "CREATE TABLE stock AS SELECT generate_series(0, 19) AS item, 100 AS free",
        "CREATE TABLE reservation (id SERIAL, ordered INT)",
        "CREATE TABLE shipment (ordered INT, key TEXT)",
    )
    async with AsyncExitStack() as stack:
        cluster = await asyncio.to_thread(stack.enter_context, running_cluster(tmp_path / "cluster", settings=STEADY))
        client = await stack.enter_async_context(connect(cluster.endpoints, timeout=30))
        checkouts, workers = {}, []
        for release in "12":
            coordinator, checkouts[release] = shop.declare(client, stock, bank, release)
            for database in coordinator._participants.databases:
                stack.push_async_callback(database.engine.dispose)
            await stack.enter_async_context(coordinator)

        async def end(worker, number=signal.SIGKILL):
            with suppress(ProcessLookupError):
                worker.send_signal(number)
            return await worker.wait()

        async def add_worker(release):
            command = sys.executable, shop.__file__, cluster.endpoints, stock, bank, release
            workers.append(worker := await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE))
            stack.push_async_callback(end, worker)
            assert b"ready\n" == await worker.stdout.readline()

        def answer(order):
            run = checkouts["1"].get(str(order))
            return asyncio.sleep(0) if order % 10 == 0 else retried(run.cancel if order % 10 == 1 else lambda: run.signal("approved"))

        def orders(round_):
            return range(max(0, round_) * ORDER_COUNT // ROUND_COUNT, (round_ + 1) * ORDER_COUNT // ROUND_COUNT)

        async def has_shipped(round_):
            return await sql(stock, f"SELECT 1 FROM shipment WHERE ordered >= {orders(round_)[0]} OFFSET 8")

        await asyncio.gather(*map(add_worker, "111"))
        for round_ in range(ROUND_COUNT):
            release = "1" if round_ < DEPLOYMENT[0] else "2"
            await add_worker(release)
            await asyncio.gather(*map(answer, orders(round_ - 1)))
            if round_ % 2:  # Odd rounds interrupt shipments, and even rounds database actions.
                await until(partial(has_shipped, round_ - 1), "some orders have been shipped", patience_s=120)
            await asyncio.gather(*(retried(partial(checkouts[release].start, str(order), order)) for order in orders(round_)))
            if round_ % 2 == 0:
                await until(partial(sql, bank, f"SELECT 1 FROM payment WHERE ordered >= {orders(round_)[0]}"), patience_s=120)
            if round_ in DEPLOYMENT:
                assert 0 == await end(workers.pop(0), signal.SIGTERM)
            elif round_ == PAUSE:
                (paused := workers.pop(0)).send_signal(signal.SIGSTOP)
            else:
                await end(workers.pop(0))
            if round_ in FAILOVERS:
                cluster.kill(leader := (await client.group(GROUP).status()).node)
                await asyncio.to_thread(cluster.start, leader)
        paused.send_signal(signal.SIGCONT)
        await asyncio.gather(*map(answer, orders(ROUND_COUNT - 1)))
        reservations = {}
        for order in range(ORDER_COUNT):
            with suppress(RolledBack):
                reservations[order] = await checkouts["2"].get(str(order)).result(timeout=120)

    sold = [order for order in range(ORDER_COUNT) if order % 10 > 1]
    assert sold == list(reservations)
    assert list(reservations.items()) == await sql(stock, "SELECT ordered, id FROM reservation ORDER BY 1")
    assert [(100 - sum(order % 20 == item for order in sold),) for item in range(20)] == await sql(
        stock, "SELECT free FROM stock ORDER BY item"
    )
    paid = await sql(bank, "SELECT ordered, SUM(cents) FROM payment GROUP BY 1 HAVING SUM(cents) <> 0 ORDER BY 1")
    assert [(order, shop.PRICE) for order in sold] == paid
    assert [(order, 1) for order in sold] == await sql(stock, "SELECT ordered, COUNT(DISTINCT key) FROM shipment GROUP BY 1 ORDER BY 1")
    print("repeated calls to the carrier:", await sql(stock, f"SELECT COUNT(*) - {len(sold)} FROM shipment"))
