"""Messages and saga steps behave in a service that has joined a transaction as they do in the process that began it."""

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from secrets import token_hex

import pytest

from quorate.cluster.embedded import embedded
from quorate.errors import Unavailable
from quorate.transactions import Coordinator, Outcome, Refused
from quorate.transactions.application.core.calls import invite, record_vote
from quorate.transactions.application.core.context import TransactionContext
from tests.support.waiting import until


@asynccontextmanager
async def request(caller: TransactionContext, service: Coordinator) -> AsyncIterator[TransactionContext]:
    async with service.join(await invite(caller._host)) as joined:
        yield joined
        record_vote(caller._host, await joined.vote(), "the service", 200)


async def test_the_messages_of_every_service_are_published(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client, Coordinator(client, service="shop") as shop, Coordinator(client, service="shop") as stock:
        async with shop.begin() as tx:
            await tx.send("events", "ordered")
            for body in ("packed", "shipped"):
                async with request(tx, stock) as joined:
                    await joined.send("events", body)

        async def has_finished() -> bool:
            return await tx._life.log.show(tx.gid) is None

        await until(has_finished, "every branch has finished")
        await shop.send("events", "end")
        bodies = []
        async for message in shop.messages("events", group="audit"):
            if message.body == "end":
                break
            bodies.append(message.body)

    assert ["ordered", "packed", "shipped"] == sorted(bodies)


def service_with_step(client, name: str, compensated: list[str]):
    coordinator = Coordinator(client, service=name)

    @coordinator.action
    async def book(seat: str) -> None:
        if seat == "taken":
            raise Refused("the seat is taken")

    @book.cancel
    async def cancel(seat: str) -> None:
        compensated.append(seat)

    return coordinator, book


async def test_a_service_can_try_an_alternative_after_a_refused_step(tmp_path: Path) -> None:
    compensated: list[str] = []
    async with embedded(tmp_path) as client:
        airline, book = service_with_step(client, "airline", compensated)
        async with Coordinator(client, service="shop") as shop, airline, shop.begin() as tx, request(tx, airline):
            with suppress(Refused):
                await book("taken")
            await book("free")

    assert (Outcome.COMMITTED, []) == (tx.outcome, compensated)


async def test_branch_ids_differ_despite_long_names_and_24_equal_random_bits(tmp_path: Path) -> None:
    shop = Coordinator(data=tmp_path / "log", make_id=lambda count: "abcdef" + token_hex(count - 3), service="shop")
    database, calls = shop.database("d" * 32, f"sqlite+aiosqlite:///{tmp_path}/shop.db", mode="local"), []

    @database.action
    async def reserve_for_customer(session, number: int) -> None:
        calls.append(number)

    @reserve_for_customer.cancel
    async def release(session, number: int) -> None: ...

    async with shop, shop.begin() as tx:
        for number in range(2):
            async with request(tx, shop):
                await reserve_for_customer(number)

    assert [0, 1] == calls


async def test_the_next_operation_does_not_overtake_the_messages_and_keys_of_a_joined_service(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client:
        shop, stock = Coordinator(client, service="shop"), Coordinator(client, service="shop")
        _, keys = shop.keys(), stock.keys()
        async with shop, aclosing(shop.messages("events", group="audit")) as messages:
            async with shop.begin() as tx, stock, request(tx, stock) as joined:  # The service exits before the decision.
                await joined.send("events", "packed", key="7")
                await keys.put("order/7", "packed")
            await shop.send("events", "shipped", key="7")

            assert await client.get("order/7") is not None
            assert "packed" == (await anext(messages)).body


@pytest.mark.full
async def test_the_steps_after_the_last_request_are_compensated_during_an_outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unavailable(*arguments: object, **options: object) -> None:
        raise Unavailable("no leader")

    compensated: list[str] = []
    async with embedded(tmp_path) as client:
        (shop, order), (airline, book) = (service_with_step(client, name, compensated) for name in ("shop", "airline"))
        async with shop, airline:
            with suppress(LookupError):
                async with shop.begin() as tx:
                    await order("first")
                    async with request(tx, airline):
                        await book("second")
                    await order("third")
                    for method in "decide", "look_up":
                        monkeypatch.setattr(tx._life.log, method, unavailable)
                    raise LookupError

            assert (Outcome.ROLLING_BACK, ["third"]) == (tx.outcome, compensated)
