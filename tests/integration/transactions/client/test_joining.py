"""Messages and saga steps behave in a service that has joined a transaction as they do in the process that began it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from quorate.cluster.embedded import embedded
from quorate.transactions import Coordinator
from quorate.transactions.client.context import TransactionContext
from quorate.transactions.client.joining import invite, record_vote
from tests.support.waiting import until


@asynccontextmanager
async def request(caller: TransactionContext, service: Coordinator) -> AsyncIterator[TransactionContext]:
    async with service.join(await invite(caller)) as joined:
        yield joined
        record_vote(caller, await joined.vote(), "the service", 200)


async def test_the_messages_of_every_service_are_published(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client, Coordinator(client) as shop, Coordinator(client) as stock:
        async with shop.begin() as tx:
            await tx.send("events", "ordered")
            for body in ("packed", "shipped"):
                async with request(tx, stock) as joined:
                    await joined.send("events", body)

        async def has_finished() -> bool:
            return await tx.log.show(tx.gid) is None

        await until(has_finished, "every branch has finished")
        await shop.send("events", "end")
        bodies = []
        async for message in shop.messages("events", group="audit"):
            if message.body == "end":
                break
            bodies.append(message.body)

    assert ["ordered", "packed", "shipped"] == sorted(bodies)
