"""The outcome that the caller sees when a rollback is incomplete: pending, mixed, or in the hands of a service that joined."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import Context
from pathlib import Path

import pytest

from quorate.errors import BadRequest, Unavailable
from quorate.transactions import Mixed, Outcome, RollingBack
from quorate.transactions.application.core import protocol, transaction
from quorate.transactions.application.core.calls import request_header
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop, Stop, run
from tests.support.waiting import PATIENCE_S

BYPASS = "UPDATE item SET n = 777 WHERE id = 1"


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(protocol, "REMOTE_UNDO_WAIT_S", PATIENCE_S)
    shop = Shop("sqlite", f"sqlite+aiosqlite:///{tmp_path}/shop.db", tmp_path / "log")
    await shop.execute(ITEM, ITEMS)
    yield shop
    await shop.close()


async def write(shop: Shop) -> None:
    async with shop.database.session() as session:
        await run(session, "UPDATE item SET n = n + 1 WHERE id = 1")


async def write_in_a_service(shop: Shop, deal: transaction.Transaction) -> None:
    async def serve(header: str) -> None:
        async with shop.tx.join(header) as joined:
            await write(shop)
            await joined.vote()

    await deal._registrar.announce()
    await asyncio.create_task(serve(request_header(deal._host)), context=Context())


async def unreachable(branch: object) -> str:
    raise Unavailable("database shop cannot be reached")


@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_a_mixed_rollback_is_reported_with_its_difference_although_the_block_raised(shop: Shop, is_remote: bool, caplog) -> None:
    async with shop.tx:
        with pytest.raises(Stop) as stop:
            async with shop.tx.begin() as deal:
                await (write_in_a_service(shop, deal) if is_remote else write(shop))
                await shop.execute(BYPASS)
                raise Stop

        assert (Outcome.MIXED, Outcome.MIXED) == (deal.outcome, await shop.tx.outcome(deal.gid))
    assert [f"transaction {deal.gid}: mixed"] == stop.value.__notes__
    [difference] = deal.differences
    assert "777" in difference
    assert any("777" in record.message for record in caplog.records if record.levelname == "ERROR")


@pytest.mark.full
async def test_rolled_back_is_reported_only_after_a_joined_service_has_undone_its_changes(shop: Shop) -> None:
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin() as deal:
                await write_in_a_service(shop, deal)
                raise Stop

        assert (Outcome.ROLLED_BACK, START) == (deal.outcome, await shop.rows(ALL))


@pytest.mark.parametrize("final", [pytest.param(Outcome.ROLLED_BACK, marks=pytest.mark.full), Outcome.MIXED])
async def test_a_pending_undo_is_reported_as_rolling_back(shop: Shop, final: Outcome, monkeypatch: pytest.MonkeyPatch) -> None:
    async with shop.tx:
        with monkeypatch.context() as patch:
            patch.setattr(shop.database._resource, "undo", unreachable)
            with pytest.raises(RollingBack, match=r"shop\.1 has not been undone yet \(database shop cannot be reached\)") as error:
                async with shop.tx.begin() as deal:
                    await write(shop)
                    deal._life.fail(Stop())
            assert (Outcome.ROLLING_BACK, deal.gid) == (deal.outcome, error.value.gid)
            if final is Outcome.MIXED:
                await shop.execute(BYPASS)

        assert final == await shop.tx.outcome(deal.gid, timeout=PATIENCE_S)


async def test_a_compensation_that_will_be_retried_is_listed(shop: Shop) -> None:
    @shop.tx.action
    async def book() -> None: ...

    book.cancel(lambda: unreachable(None))
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin() as deal:
                await book()
                raise Stop

    assert (Outcome.ROLLING_BACK, ("book.1 has not been undone yet (database shop cannot be reached)",)) == (deal.outcome, deal.differences)


async def test_a_step_without_a_compensation_is_named_in_the_error(shop: Shop) -> None:
    @shop.tx.action
    async def charge() -> None: ...

    async with shop.tx:
        with pytest.raises(Mixed, match=r"charge\.1: it has no cancel handler"):
            async with shop.tx.begin():
                await charge()
                with suppress(Stop):
                    async with shop.tx.begin():
                        raise Stop


async def test_a_vote_inside_an_at_session_is_refused_instead_of_waiting_for_the_deadline(shop: Shop) -> None:
    async with shop.tx:
        with pytest.raises(BadRequest, match="call it after the action or session"):
            async with shop.tx.begin() as deal, shop.tx.join(request_header(deal._host)) as joined, shop.database.session():
                await joined.vote()
