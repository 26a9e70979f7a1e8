"""Transaction blocks that end unusually: cancelled, left early, entered twice or outlived by their tasks.

The tests use one embedded coordinator and in-memory databases.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.errors import BadRequest
from quorate.transactions import Closed, Coordinator, Mixed, Outcome, Refused, RolledBack
from tests.support.transactions.memory_database import MemoryDatabase, MemoryWork, Server
from tests.support.waiting import PATIENCE_S, until


class Shop:
    """A program with a database and two actions."""

    def __init__(self, folder: Path) -> None:
        self.tx = Coordinator(data=folder, service="shop")
        self.server = Server({"a": 10, "b": 10})
        self.database = MemoryDatabase("shop", self.server)
        self.tx._participants.add_resource(self.database)
        self.calls: list[str] = []
        self.interruptible = asyncio.Event()
        self.may_continue = asyncio.Event()
        self.book = self.tx.action(self.book_seat)
        self.book.cancel(self._give_back)
        self.charge = self.tx.action(self.charge_card)

    async def book_seat(self, seat: str) -> None:
        self.calls.append(f"book {seat}")
        self.interruptible.set()
        if seat == "slow":
            await self.may_continue.wait()

    async def _give_back(self, seat: str) -> None:
        self.calls.append(f"compensate {seat}")

    async def charge_card(self, cents: int) -> None:
        self.calls.append(f"charge {cents}")

    def session(self):
        return self.tx._current().join().work_on(self.database)

    async def add(self, key: str, amount: int) -> None:
        async with self.session() as work:
            assert isinstance(work, MemoryWork)
            await work.write(key, await work.read(key) + amount)

    def nothing_is_open(self) -> bool:
        return not self.server.locks and not self.server.prepared_branches


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop(tmp_path)
    async with shop.tx:
        yield shop


# Cancelled


async def test_an_interrupted_action_is_compensated_although_the_program_continues(shop: Shop) -> None:
    with pytest.raises(RolledBack, match="one of its operations failed"):
        async with shop.tx.begin():
            booking = asyncio.create_task(shop.book("slow"))
            await shop.interruptible.wait()
            booking.cancel()
            await asyncio.wait([booking])

    assert ["book slow", "compensate slow"] == shop.calls


async def test_a_cancellation_is_not_lost_when_the_transaction_fails_at_its_end(shop: Shop) -> None:
    preparing = asyncio.Event()

    class Refusing(MemoryWork):
        async def prepare(self) -> None:
            preparing.set()
            await shop.may_continue.wait()
            raise Refused("no")

    async def work() -> None:
        async with shop.tx.begin(), shop.session() as work:
            work.__class__ = Refusing

    task = asyncio.create_task(work())
    await preparing.wait()
    task.cancel()
    await asyncio.sleep(0)
    shop.may_continue.set()
    with pytest.raises(asyncio.CancelledError) as cancelled:
        await task

    assert "rolled back" in cancelled.value.__notes__[0]


async def test_a_cancellation_during_the_commit_says_that_it_is_committed(shop: Shop) -> None:
    async def work() -> None:
        async with shop.tx.begin():
            await shop.add("a", 1)
            asyncio.get_running_loop().call_soon(task.cancel)

    task = asyncio.create_task(work())
    with pytest.raises(asyncio.CancelledError) as cancelled:
        await task

    assert 11 == shop.server.values["a"]
    assert "committed" in cancelled.value.__notes__[0]


# Tasks and generators that outlive the block


async def test_a_session_that_opens_while_the_block_ends_leaves_nothing_open(shop: Shop) -> None:
    async def fail() -> None:
        raise LookupError

    late = None
    with pytest.raises(LookupError):
        async with shop.tx.begin():
            late = asyncio.create_task(shop.add("a", 1))
            await asyncio.sleep(0)  # it has begun to open its session
            await fail()
    with pytest.raises(Closed):
        await late

    assert shop.nothing_is_open()
    assert 10 == shop.server.values["a"]


@pytest.mark.full
async def test_a_try_phase_that_fails_after_the_end_of_the_block_prevents_the_commit(tmp_path: Path) -> None:
    coordinator, started = Coordinator(data=tmp_path / "log", service="shop"), asyncio.Event()
    stock = coordinator.database("stock", f"sqlite:///{tmp_path}/stock.db", mode="local")

    @stock.action
    async def reserve(session) -> None:
        started.set()
        await until(lambda: tx._life.is_closed, "the block has ended")
        raise LookupError("out of stock")

    @reserve.cancel
    async def release(session) -> None: ...

    with pytest.raises(RolledBack, match="out of stock"):
        async with coordinator, coordinator.begin() as tx:
            reserving = asyncio.create_task(reserve())
            await started.wait()

    assert isinstance(reserving.exception(), LookupError)


async def test_a_generator_left_early_inside_its_session_fails_nothing(shop: Shop) -> None:
    async def rows() -> AsyncIterator[int]:
        async with shop.session() as work:
            yield await work.read("a")
            yield await work.read("b")

    async with shop.tx.begin() as deal:
        async for _ in rows():
            break
        await shop.add("a", 1)

    assert Outcome.COMMITTED == deal.outcome


async def test_a_generator_that_still_has_the_session_does_not_block_the_exit(shop: Shop) -> None:
    async def rows() -> AsyncIterator[int]:
        async with shop.session() as work:
            yield await work.read("a")

    async with asyncio.timeout(PATIENCE_S):
        async with shop.tx.begin(timeout=10 * PATIENCE_S) as deal:
            left = rows()
            await anext(left)
            await shop.add("a", 1)
        await left.aclose()

    assert (Outcome.COMMITTED, 11) == (deal.outcome, shop.server.values["a"])


async def test_after_the_block_its_tasks_may_begin_transactions_of_their_own(shop: Shop) -> None:
    async def later() -> Outcome:
        await shop.may_continue.wait()
        async with shop.tx.begin() as own:
            await shop.add("b", 1)
        return own.outcome

    async with shop.tx.begin():
        task = asyncio.create_task(later())
        await shop.add("a", 1)
    shop.may_continue.set()

    assert Outcome.COMMITTED == await task
    assert {"a": 11, "b": 11} == shop.server.values


# Blocks inside blocks


async def test_an_inner_block_that_fails_rolls_back_the_transaction_though_its_exception_is_caught(shop: Shop) -> None:
    with pytest.raises(RolledBack, match="no such customer"):
        async with shop.tx.begin():
            await shop.add("a", 1)
            with suppress(LookupError):
                async with shop.tx.begin():
                    raise LookupError("no such customer")

    assert 10 == shop.server.values["a"]


async def test_an_inner_block_has_a_deadline_of_its_own(shop: Shop) -> None:
    with pytest.raises(RolledBack, match=r"timed out after 0\.01 s"):
        async with shop.tx.begin(timeout=PATIENCE_S), shop.tx.begin(timeout=0.01):
            await asyncio.Event().wait()


async def test_a_transaction_is_entered_once(shop: Shop) -> None:
    deal = shop.tx.begin()
    async with deal:
        await shop.add("a", 1)
    with pytest.raises(BadRequest, match="once"):
        async with deal:
            await shop.add("a", 1)

    assert 11 == shop.server.values["a"]


async def test_actions_deferred_by_three_phase_commit_run_inside_the_transaction(shop: Shop) -> None:
    async with shop.tx.begin(phases=3) as deal:
        deal._branches.defer(lambda: asyncio.sleep(0), lambda: shop.add("a", 1))

    assert 11 == shop.server.values["a"]


# Reported outcomes


async def test_an_irreversible_step_is_never_reported_as_rolled_back(shop: Shop) -> None:
    with pytest.raises(Mixed):
        async with shop.tx.begin():
            await shop.charge(5)
            with suppress(LookupError):
                async with shop.tx.begin():
                    raise LookupError


class Unprintable(Exception):
    def __str__(self) -> str:
        raise AttributeError


@pytest.mark.parametrize("error", [ValueError("no file \udc80"), Unprintable()], ids=["surrogate", "unprintable"])
async def test_an_error_whose_message_cannot_be_stored_still_rolls_back(shop: Shop, error: Exception) -> None:
    with pytest.raises(type(error)) as raised:
        async with shop.tx.begin() as tx:
            await shop.book("12A")
            raise error

    assert (error, Outcome.ROLLED_BACK, ["book 12A", "compensate 12A"]) == (raised.value, tx.outcome, shop.calls)
