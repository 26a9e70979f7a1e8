"""A program that uses the client, primitives and transactions: `application.py [ENDPOINTS]`. Without endpoints, it embeds a node."""

import asyncio
import sys
from base64 import b64encode
from contextlib import suppress
from pathlib import Path

from sqlalchemy import text

import quorate
from quorate import sync
from quorate.transactions import Coordinator

DATA, KEYS = Path("data").absolute(), Path("gossip.keys")


async def use_keys_and_locks(client: quorate.Client) -> None:
    async with client.watch("greeting") as changes:
        await client.put("greeting", "hello")
        await anext(changes)
    print("get:", (await client.get("greeting")).value.decode())
    async with quorate.Lock("invoice", on=client):
        try:
            await asyncio.create_task(quorate.Lock("invoice", on=client, timeout=0.05).acquire())
        except quorate.Busy:
            print("lock: busy")


async def use_transactions(client: quorate.Client) -> None:
    coordinator = Coordinator(client, service="shop")
    shop = coordinator.database("shop", "sqlite+aiosqlite:///shop.db", mode="local")

    @shop.action
    async def take(session, pieces):
        await session.execute(text("UPDATE stock SET pieces = pieces - :n"), {"n": pieces})

    @take.cancel
    async def put_back(session, pieces):
        await session.execute(text("UPDATE stock SET pieces = pieces + :n"), {"n": pieces})

    async with shop.engine.begin() as connection:
        await connection.execute(text("CREATE TABLE stock AS SELECT 10 AS pieces"))
    async with coordinator:
        async with coordinator.begin():
            await take(3)
        with suppress(LookupError):
            async with coordinator.begin():
                await take(4)
                raise LookupError
        async with shop.engine.connect() as connection:
            print("stock:", await connection.scalar(text("SELECT pieces FROM stock")))


async def use_gossip() -> None:
    async with (
        quorate.Gossip("first", listen="127.0.0.1:0", key_file=KEYS) as first,
        quorate.Gossip("second", listen="127.0.0.1:0", key_file=KEYS, join=[first.address]),
    ):
        async for event in first.events():
            print("gossip:", event.peer.name)
            return


def use_synchronous_api() -> None:
    with sync.connect(sys.argv[1]) if sys.argv[1:] else sync.embedded(DATA) as client, sync.Lock("report", on=client):
        print("sync:", client.get("greeting").value.decode())


async def main() -> None:
    async with quorate.connect(sys.argv[1]) if sys.argv[1:] else quorate.embedded(DATA) as client:
        await use_keys_and_locks(client)
        await use_transactions(client)
    await use_gossip()


KEYS.touch(0o600)
KEYS.write_bytes(b64encode(bytes(range(32))))
asyncio.run(main())
use_synchronous_api()
