"""Processes and their database are killed at any moment; in the end every order that was stored is billed once, in order."""

import asyncio
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from secrets import token_hex

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.databases import KINDS, running
from tests.support.waiting import PATIENCE_S, until

PROGRAM = Path(__file__).with_name("faulty_program.py")
TABLES = "CREATE TABLE orders (seller INT, number INT)", "CREATE TABLE bill (place {}, seller INT, number INT)"
PLACE = {"postgresql": "SERIAL PRIMARY KEY", "mariadb": "INT AUTO_INCREMENT PRIMARY KEY"}
KILLS = 8
SOLD = 5
"""The number of orders that each shop takes between two kills."""


async def start(url: str, what: str) -> Process:
    return await asyncio.create_subprocess_exec(sys.executable, str(PROGRAM), url, what, stdout=DEVNULL, stderr=DEVNULL)


async def kill(process: Process) -> None:
    process.kill()
    await process.wait()


async def rows(url: str, question: str) -> list[tuple[int, ...]]:
    engine = create_async_engine(url)
    async with engine.connect() as connection:
        found = [tuple(row) for row in await connection.execute(text(question))]
    await engine.dispose()
    return found


async def until_count(url: str, question: str, is_it: Callable[[int], bool]) -> None:
    async def is_reached() -> bool:
        [(count,)] = await rows(url, question)
        return is_it(count)

    await until(is_reached, f"the wanted result of {question}", patience_s=2 * PATIENCE_S)


async def until_sold(url: str, shops: list[Process]) -> None:
    for shop in shops:
        await until_count(url, f"SELECT COUNT(*) FROM orders WHERE seller = {shop.pid}", lambda count: count >= SOLD)


@pytest.mark.parametrize("kind", KINDS)
async def test_each_stored_order_is_billed_once_whichever_process_is_killed(kind: str) -> None:
    with running(KINDS[kind], token_hex(4)) as server:
        database = await server.new_database()
        url = server.url(database, server.drivers[0])
        await server.execute(*(table.format(PLACE[kind]) for table in TABLES), database=database)
        shops = [await start(url, "sell") for _ in range(2)]
        for number, index in zip(range(KILLS), cycle(range(2))):
            await until_sold(url, shops)
            if number == KILLS // 2:
                await asyncio.to_thread(server.kill)
                await asyncio.to_thread(server.start)
            await kill(shops[index])
            shops[index] = await start(url, "sell")
        await until_sold(url, shops)
        for shop in shops:
            await kill(shop)
        last = await start(url, "finish")
        await until_count(url, "SELECT COUNT(*) FROM quorate_outbox", lambda count: count == 0)
        await kill(last)
        orders = await rows(url, "SELECT seller, number FROM orders ORDER BY seller, number")
        bills = await rows(url, "SELECT seller, number FROM bill ORDER BY seller, place")
        dead = await rows(url, "SELECT seq FROM quorate_dead_letters")

    assert orders == bills
    assert [] == dead
