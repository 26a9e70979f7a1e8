"""A `begin` inside another transaction joins it, whichever object the application then works with."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, nullcontext
from contextvars import Context

import pytest

from quorate.errors import BadRequest
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions import Coordinator, Outcome, RolledBack
from quorate.transactions.application.core.calls import record_vote, request_header
from tests.support.transactions.memory_database import MemoryDatabase, Server

Block = Callable[[Coordinator], Awaitable[None]]


async def in_a_block(tx: Coordinator, block: Block) -> None:
    async with tx.begin():
        await block(tx)


async def in_a_joined_request(tx: Coordinator, block: Block) -> None:
    async def serve(header: str) -> str:
        async with tx.join(header) as joined:
            await block(tx)
            return await joined.vote()

    async with tx.begin() as caller:
        await caller._registrar.announce()
        record_vote(caller._host, await asyncio.create_task(serve(request_header(caller._host)), context=Context()), "the service", 200)


@pytest.fixture(params=[in_a_block, in_a_joined_request])
def published(request: pytest.FixtureRequest) -> Callable[..., list[object]]:
    """Returns a function that runs a block inside a transaction, and returns the messages that were published."""

    def run(block: Block, *, database: MemoryDatabase | None = None, fails: bool = False) -> list[object]:
        async def main(tx: Coordinator) -> list[object]:
            async with tx:
                with pytest.raises(RolledBack) if fails else nullcontext():
                    await request.param(tx, block)
                await asyncio.sleep(5)  # Virtual time, in which the branches of the service are finished.
                await tx.send("orders", "end")
                bodies = []
                async with aclosing(tx.messages("orders", group="test")) as messages:
                    while (message := await anext(messages)).body != "end":
                        bodies.append(message.body)
                return bodies

        with quiet_cluster(1) as cluster:
            client, process = cluster.client("application")
            tx = Coordinator(client, service="shop")
            if database is not None:
                tx._participants.add_resource(database)
            return cluster.run(process.spawn(main(tx)))

    return run


@pytest.mark.full(keep=1)
def test_messages_are_published_whichever_object_sends_them(published: Callable[..., list[object]]) -> None:
    async def block(tx: Coordinator) -> None:
        inner = tx.begin()
        async with inner as deal:
            await tx.send("orders", "coordinator")
            await deal.send("orders", "returned")
            await inner.send("orders", "entered")
        assert (deal.gid, deal.outcome, deal.differences) == (inner.gid, Outcome.UNDECIDED, ())

    assert published(block) == ["coordinator", "returned", "entered"]


def test_a_branch_of_the_returned_object_is_committed(published: Callable[..., list[object]]) -> None:
    database = MemoryDatabase("one", server := Server({}))

    async def block(tx: Coordinator) -> None:
        async with tx.begin() as deal, deal._branches.work_on(database) as work:
            await work.write("row", 1)

    published(block, database=database)

    assert server.values == {"row": 1}


def test_a_caught_failure_of_the_returned_object_rolls_everything_back(published: Callable[..., list[object]]) -> None:
    async def block(tx: Coordinator) -> None:
        async with tx.begin() as deal:
            await tx.send("orders", 1)
            with pytest.raises(BadRequest):
                await deal.send("orders", object())

    assert published(block, fails=True) == []


def test_an_object_that_nobody_would_prepare_refuses_work(published: Callable[..., list[object]]) -> None:
    async def block(tx: Coordinator) -> None:
        inner = tx.begin()
        with pytest.raises(BadRequest, match="async with"):
            await inner.send("orders", 1)
        async with inner:
            with pytest.raises(BadRequest, match="async with"):
                await inner._branches.register_action("email", b"")

    assert published(block) == []
