"""A write does not skip a row because of a change that is later undone."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import Context

import pytest
from sqlalchemy import Integer, column, delete, table
from sqlalchemy.util import await_only

from quorate.errors import Refused
from quorate.transactions.application.at import recorder, row_locks
from quorate.transactions.model.log import CoordinatorLog
from tests.support.transactions.at.shop import Shop, Stop, change, in_gate_on, run, set_lock_wait
from tests.support.waiting import PATIENCE_S

SETUP = "CREATE TABLE t (id INT PRIMARY KEY, code VARCHAR(9) UNIQUE, n INT)", "INSERT INTO t VALUES (1, 'a', 0), (2, 'b', 0), (3, 'c', 0)"
UNDECIDED = "DELETE FROM t WHERE id = 1", "UPDATE t SET n = 1 WHERE id = 2", "INSERT INTO t VALUES (4, 'd', 0)"


def ignoring(shop: Shop, rows: str) -> str:
    is_mysql = shop.kind in ("mariadb", "mysql")
    return f"INSERT IGNORE INTO t VALUES {rows}" if is_mysql else f"INSERT INTO t VALUES {rows} ON CONFLICT DO NOTHING"


def skipping(shop: Shop) -> list[str]:
    return [
        ignoring(shop, "(4, 'x', 7)"),
        ignoring(shop, "(8, 'y', 7), (9, 'd', 7)"),
        "DELETE FROM t WHERE id IN (1, 3)",
        "UPDATE t SET n = 7 WHERE (t.id = 2 AND n = 0)",
    ]


@asynccontextmanager
async def undecided(shop: Shop, *, commits: bool = False) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Runs `UNDECIDED` in another transaction, and yields a function that ends that transaction."""
    written, ending = asyncio.Event(), asyncio.Event()

    async def work() -> None:
        with suppress(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S):
                async with shop.database.session() as session:
                    await run(session, *UNDECIDED)
                written.set()
                await ending.wait()
                if not commits:
                    raise Stop

    async def end() -> None:
        ending.set()
        await task

    task = asyncio.create_task(work(), context=Context())
    await written.wait()
    try:
        yield end
    finally:
        await end()


@pytest.mark.full(keep=1)
async def test_a_write_is_refused_while_a_row_that_it_skips_is_locked(shop: Shop) -> None:
    await shop.execute(*SETUP)
    upserts = ["INSERT INTO t VALUES (2, 'b', 1) ON CONFLICT (id) DO UPDATE SET n = 1 WHERE t.n <> 1"]
    async with shop.tx, undecided(shop):
        for statement in skipping(shop) + upserts * (shop.kind in ("sqlite", "postgresql")):
            with pytest.raises(Refused, match="is locked by"):
                await change(shop, statement, lock_s=0)
        with pytest.raises(Refused, match="t 1 is locked by"):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal, shop.database.session() as session:
                set_lock_wait(deal, 0)
                await session.execute(delete(table("t")).where(column("id", Integer).in_([*range(10, 610), 1])))
        for unrelated in ignoring(shop, "(3, 5, 0), (6, NULL, 0), (6, 'f', 0)"), "DELETE FROM t WHERE id IN (3, 5000000000) AND n = 9":
            await change(shop, unrelated, lock_s=0)


@pytest.mark.full
@in_gate_on("sqlite")
async def test_a_write_skips_the_row_once_the_holder_commits(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.execute(*SETUP)
    async with shop.tx, undecided(shop, commits=True) as end:
        monkeypatch.setattr(CoordinatorLog, "settled", lambda *_, **__: end())
        await change(shop, skipping(shop)[1], lock_s=PATIENCE_S)

    assert [(4,), (8,)] == await shop.rows("SELECT id FROM t WHERE id > 3 ORDER BY id")


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
@pytest.mark.parametrize("moment", ["before the check", pytest.param("during the wait", marks=pytest.mark.full)])
async def test_a_rollback_that_ends_after_the_statement_is_noticed(shop: Shop, monkeypatch: pytest.MonkeyPatch, moment: str) -> None:
    await shop.execute(*SETUP)
    check, is_early = recorder.wait_for_skipped, moment == "before the check"
    async with shop.tx:
        for statement in skipping(shop) + ["DELETE FROM t WHERE id = 2 AND abs(n) = 0"] * (not is_early):
            async with undecided(shop) as end:
                with monkeypatch.context() as patch, pytest.raises(Refused, match="after the statement had skipped it"):
                    if is_early:
                        patch.setattr(recorder, "wait_for_skipped", lambda *arguments: await_only(end()) or check(*arguments))
                    patch.setattr(CoordinatorLog, "settled", lambda *_, **__: end())
                    await change(shop, statement, lock_s=PATIENCE_S)


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
async def test_a_row_that_a_trigger_or_an_expression_index_skips_is_not_refused(shop: Shop) -> None:
    trigger = "CREATE TRIGGER same BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
    await shop.execute(*SETUP, trigger, "CREATE UNIQUE INDEX ON t (lower(code))")
    async with shop.tx:
        await change(shop, "UPDATE t SET n = 0 WHERE id = 1")
        await change(shop, ignoring(shop, "(9, 'A', 0)"))


@pytest.mark.full
@in_gate_on("sqlite")
async def test_a_write_that_skips_nothing_does_not_query_the_locks(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.execute(*SETUP)
    monkeypatch.setattr(row_locks, "check_free", lambda *_, **__: pytest.fail("the locks were queried"))
    async with shop.tx:
        for statement in ignoring(shop, "(4, 'x', 7)"), *skipping(shop)[2:]:
            await change(shop, statement)
