"""Failures around the local commit: lost answers, killed processes, and undos that others have to do."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate.errors import QuorateError
from quorate.transactions import Outcome, RolledBack
from quorate.transactions.application.at.dialects.mariadb import MariaDBImageDialect
from quorate.transactions.application.at.sql import SqlExecutor
from tests.support.databases import Server
from tests.support.relay import Lost, Relay, relay
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop, Stop, in_gate_on, run
from tests.support.waiting import PATIENCE_S, doubling

UPDATE = "UPDATE item SET n = n + 1"
COMMIT = "changes) VALUES ('"
"""The undo record is written with the commit, in one request."""


@pytest.fixture(params=["postgresql", "mariadb"])
async def lossy(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[tuple[Shop, Relay]]:
    """A shop, and the relay through which its coordinator reaches the database."""
    server: Server = request.getfixturevalue(request.param)
    url = server.url(await server.new_database(), server.drivers[0])
    async with relay(server.port) as between:
        shop = Shop(request.param, url, tmp_path / "log", through=(f":{server.port}/", f":{between.port}/"))
        yield shop, between
        await shop.close()


@pytest.mark.full(keep=1)
async def test_a_commit_whose_answer_is_lost_is_known_to_have_happened(lossy: tuple[Shop, Relay]) -> None:
    shop, between = lossy
    await shop.execute(ITEM, ITEMS)
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S) as deal, shop.database.session() as session:
        await run(session, UPDATE)
        between.lose(Lost.ANSWER, COMMIT)

    assert (True, Outcome.COMMITTED) == (between.has_lost, deal.outcome)
    assert [(11,), (21,), (31,)] == await shop.rows("SELECT n FROM item ORDER BY id")


@pytest.mark.parametrize("lost", Lost)
async def test_a_lost_commit_is_undone_or_never_happens(lossy: tuple[Shop, Relay], lost: Lost) -> None:
    shop, between = lossy
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        with pytest.raises((Stop, QuorateError)):
            async with shop.tx.begin(timeout=PATIENCE_S):
                async with shop.database.session() as session:
                    await run(session, UPDATE)
                    between.lose(lost, COMMIT)
                raise Stop

    assert (True, START, 0) == (between.has_lost, await shop.rows(ALL), await shop.records())


@in_gate_on("sqlite")
async def test_a_session_after_the_deadline_changes_nothing(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    has_written = False
    async with shop.tx:
        for timeout_s in doubling(0.25, "both sessions write before the deadline"):
            with pytest.raises(RolledBack):
                async with shop.tx.begin(timeout=timeout_s):
                    async with shop.database.session() as session:
                        await run(session, UPDATE)
                    async with shop.database.session() as session:
                        await run(session, UPDATE)
                        has_written = True
                        await asyncio.Event().wait()
            if has_written:
                break
    assert START == await shop.rows(ALL)


@pytest.mark.parametrize("shop", ["mariadb"], indirect=True)
async def test_a_cancellation_during_the_trial_of_the_undo_propagates(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    using = MariaDBImageDialect.using

    @contextmanager
    def cancelled_inside(dialect: MariaDBImageDialect, sql: SqlExecutor, settings: dict[str, str]) -> Iterator[None]:
        with using(dialect, sql, settings):
            asyncio.current_task().cancel()
            sql.execute("SELECT 1")
            yield

    async def update() -> None:
        async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
            await run(session, UPDATE)

    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        monkeypatch.setattr(MariaDBImageDialect, "using", cancelled_inside)
        await asyncio.wait([updating := asyncio.create_task(update())])
        monkeypatch.undo()

    assert (True, START) == (updating.cancelled(), await shop.rows(ALL))
