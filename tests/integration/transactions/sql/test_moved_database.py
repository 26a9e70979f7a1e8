"""A process whose database has moved says why a rollback waits, and its advice works."""

import asyncio
import shlex
from contextlib import nullcontext
from pathlib import Path

import pytest
from sqlalchemy import text

from quorate import Client
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.application.core import recovery
from quorate.transactions.application.core.worker import Worker
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.log import CoordinatorLog
from tests.support.transactions.services import cluster, new_stock, only_connected, stock_of, until_ended
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster"]


@pytest.mark.parametrize("kind", ["TCC", pytest.param("AT", marks=pytest.mark.full)])
async def test_a_moved_database_is_reported(cluster: Client, tmp_path: Path, kind: str, caplog, monkeypatch) -> None:
    monkeypatch.setattr(recovery, "SCAN_INTERVAL_S", 0.02)
    monkeypatch.setattr("quorate.logs._warned", set())
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    url = await new_stock(None, old, "shop")

    def application(folder: Path):
        coordinator = Coordinator(cluster, service="shop")
        shop = coordinator.database("shop", url.replace(str(old), str(folder)), mode="at" if kind == "AT" else "local")

        async def add(amount: int, session=None) -> None:
            async with nullcontext(session) if session else shop.session() if kind == "AT" else shop.engine.begin() as own:
                await own.execute(text(f"UPDATE stock SET n = n + {amount}"))

        async def take(*session) -> None:
            await add(-1, *session)

        async def give_back(*session) -> None:
            await add(1, *session)

        if kind != "AT":
            take = shop.action(take)
            take.cancel(give_back)
        return coordinator, take

    await (log := Administration(cluster)).open()
    gid = await log.begin_without_caller(lasts=60)
    first, take = application(old)
    async with first, first.join(gid) as joined:
        await take()
        await joined.vote()
    old.rename(new)
    async with only_connected(cluster, application(new)[0]):
        await log.decide(gid, commit=False, timeout=PATIENCE_S)
        await until(lambda: "has waiting branches" in caplog.text)
    assert "quorate transactions reassign --from" not in caplog.text
    [[waiting]] = [each.awaited for each in (await log.unfinished_report("", 10, PATIENCE_S)).shown]
    assert shlex.join(["quorate", "transactions", "resolve", gid, waiting.branch, "rolled-back", "--reason"]) in caplog.text

    new.rename(old)
    caplog.clear()
    with monkeypatch.context() as patch:  # The leader has not heard of the process yet, as after a restart or an election.
        reports, report = [], CoordinatorLog.unfinished_report
        patch.setattr("quorate.logs._warned", set())
        patch.setattr(CoordinatorLog, "unfinished_report", lambda *arguments: reports.append(None) or report(*arguments))
        patch.setattr(Worker, "_subscribe", lambda worker: worker.is_registered.set() or asyncio.Event().wait())
        async with application(old)[0]:
            await until(lambda: len(reports) > 1)
    assert "has waiting branches" not in caplog.text

    async with only_connected(cluster, application(old)[0]):
        assert (Outcome.ROLLED_BACK, 10) == (await until_ended(cluster, gid), await stock_of(url))
