"""Uses both APIs while time is frozen. The arguments are the library, the moment at which it freezes, and the kind of cluster."""

import asyncio
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

HERE = Path.cwd()
library, moment, kind = sys.argv[1:]
frozen = ExitStack()


def freeze(now):
    if now != moment:
        return
    if library.startswith("freezegun"):
        from freezegun import freeze_time as travel
    else:
        from time_machine import travel
    frozen.enter_context(travel("2020-01-01", tick=library.endswith("tick")))


def use_sync(client):
    with sync.Lock("report", on=client), suppress(sync.Busy), sync.Lock("report", on=client, timeout=0.01):
        raise AssertionError("the lock has two holders")
    with (
        Coordinator(client, service="shop") as coordinator,
        coordinator.begin(idempotency_key=str(client.put("key", "").revision)) as transaction,
    ):
        transaction.send("orders", 1)


async def use_asyncio(client):
    async with quorate.Lock("report", on=client):
        with suppress(quorate.Busy):
            await quorate.Lock("report", on=client, timeout=0.01).acquire()
            raise AssertionError("the lock has two holders")


async def main():
    async with quorate.embedded(HERE / "asyncio") as client:
        blocking = await asyncio.to_thread(sync.embedded, HERE / "sync")
        for change in (lambda: freeze("later"), frozen.close, lambda: None):
            await use_asyncio(client)
            await asyncio.to_thread(use_sync, blocking)
            change()
        await asyncio.to_thread(blocking.close)


freeze("import")
import quorate  # noqa: E402
from quorate import sync, testing  # noqa: E402
from quorate.sync.transactions import Coordinator  # noqa: E402

freeze("first-use")
with testing.InProcessCluster() if kind == "fixture" else ExitStack():
    asyncio.run(main())
