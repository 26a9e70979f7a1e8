"""A process finishes the branches that a database has brought back, and deletes old records only behind the coordinator's horizon."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import text

from quorate import BadRequest, Client
from quorate.transactions import Coordinator, allow_writes
from quorate.transactions.application.at.resource_manager import ATDatabase
from quorate.transactions.application.core import recovery
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import ROW_RETENTION_MS, began_ms
from quorate.transactions.model.resources import BranchId
from tests.support.databases import mariadb, postgresql
from tests.support.transactions.services import Stop, cluster, new_stock, sql, stock_of, until_ended
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster", "mariadb", "postgresql"]

TAKE = text("UPDATE stock SET n = n - 3")


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "SCAN_INTERVAL_S", 0.02)
    monkeypatch.setattr(recovery, "CLEANUP_INTERVAL_S", 0.02)


async def prepare(url: str, branch: BranchId) -> SqlDatabase:
    """Leaves a prepared branch in the database, as on a replica that has not received the branch's second phase."""
    database = SqlDatabase("main", url)
    await database.open(branch.coordinator)
    work = await database.begin(branch, timeout=PATIENCE_S)
    await work.session.execute(TAKE)
    await work.prepare()
    await database.close()
    return database


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("kind", "commit", "expected"),
    [
        ("postgresql", True, 7),
        pytest.param("postgresql", False, 10, marks=pytest.mark.full),
        pytest.param("mariadb", True, 7, marks=pytest.mark.full),
        ("mariadb", False, 10),
    ],
)
async def test_a_prepared_branch_of_an_ended_transaction_is_finished(cluster: Client, tmp_path: Path, kind, commit, expected, request):
    url = await new_stock(request.getfixturevalue(kind), tmp_path, "main")
    log = Administration(cluster)
    gid = await log.begin_without_caller(lasts=PATIENCE_S)
    await log.decide(gid, commit=commit, timeout=PATIENCE_S)
    branch = BranchId(log.id, gid, "main")
    database = await prepare(url, branch)

    async def is_finished() -> bool:
        return branch not in await database.prepared()

    coordinator = Coordinator(cluster)
    coordinator.finish_branches_in("main", url)
    async with coordinator:
        await until(is_finished)
    await database.close()

    assert expected == await stock_of(url)


async def test_a_prepared_branch_without_a_record_is_reported_and_left_alone(cluster: Client, tmp_path: Path, postgresql, caplog) -> None:
    url = await new_stock(postgresql, tmp_path, "main")
    coordinator = Coordinator(cluster)
    coordinator.database("main", url, mode="xa")
    async with coordinator:
        branch = BranchId(coordinator._log.id, coordinator._log.new_gid(), "main")
        await prepare(url, branch)
        await until(lambda: any(str(branch) in record.message and record.levelname == "ERROR" for record in caplog.records))

    await sql(url, f"ROLLBACK PREPARED '{branch}'")  # This fails if the branch has been finished.


@pytest.mark.parametrize(("commit", "expected"), [pytest.param(True, 7, marks=pytest.mark.full), (False, 10)])
@pytest.mark.parametrize("kind", ["postgresql", pytest.param("mariadb", marks=pytest.mark.full)])
async def test_an_undo_record_of_an_ended_transaction_is_finished(cluster: Client, tmp_path: Path, kind, commit, expected, request) -> None:
    url = await new_stock(request.getfixturevalue(kind), tmp_path, "main")
    coordinator = Coordinator(cluster)
    shop = coordinator.database("main", url, mode="at")

    async def is_finished() -> bool:
        return not await sql(url, "SELECT gid FROM quorate_undo WHERE LENGTH(changes) > 0")

    async with coordinator:
        with suppress(Stop):
            async with coordinator.begin() as tx:
                async with shop.session() as session:
                    await session.execute(TAKE)
                with allow_writes():
                    await sql(url, "CREATE TABLE replica AS SELECT * FROM quorate_undo")
                if not commit:
                    raise Stop
        await until_ended(cluster, tx.gid)
        await sql(url, "UPDATE stock SET n = 7", "INSERT INTO quorate_undo SELECT * FROM replica")
        await until(is_finished)

    assert expected == await stock_of(url)


def no_identity_in_undo_records(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("quorate.transactions.application.at.undo_table.identity_digest", lambda identity: "")


@pytest.mark.parametrize("ablation", [None, pytest.param(no_identity_in_undo_records, marks=pytest.mark.full)])
async def test_a_process_on_a_copy_does_not_undo_the_rows_of_the_original(cluster, tmp_path, mariadb, monkeypatch, ablation) -> None:
    if ablation:
        ablation(monkeypatch)
    original, copy = [await new_stock(mariadb, tmp_path, name) for name in ("original", "copy")]
    coordinator, on_copy = Coordinator(cluster), Coordinator(cluster)
    shop = coordinator.database("main", original, mode="at")
    on_copy.database("main", copy, mode="at")
    async with coordinator:
        with suppress(Stop):
            async with coordinator.begin() as tx:
                async with shop.session() as session:
                    await session.execute(TAKE)
                with allow_writes():
                    await sql(copy, f"CREATE TABLE quorate_undo AS SELECT * FROM {shop.engine.url.database}.quorate_undo")
                raise Stop
        await until_ended(cluster, tx.gid)
    await sql(original, TAKE.text)  # A retry gives the row the value that the copied record expects.
    real, scans = ATDatabase.unfinished, []
    monkeypatch.setattr(ATDatabase, "unfinished", lambda *arguments: scans.append(1) or real(*arguments))

    async with on_copy:
        await until(lambda: len(scans) > 4)

    assert (10 if ablation else 7) == await stock_of(original)


async def fill_pool(coordinator: Coordinator, database) -> None:
    """Opens enough connections for a transaction and the background tasks, because a new connection would also notice a change."""
    barrier = asyncio.Barrier(5)

    async def hold_one() -> None:
        async with coordinator.begin(), database.session() as session:
            await session.execute(text("SELECT 1"))
            await barrier.wait()

    await asyncio.gather(*(hold_one() for _ in range(barrier.parties)))


async def test_open_connections_are_refused_once_a_scan_has_seen_another_identity(cluster: Client, tmp_path: Path, postgresql, caplog):
    url = await new_stock(postgresql, tmp_path, "main")
    coordinator = Coordinator(cluster)
    shop = coordinator.database("main", url, mode="xa")

    async def take() -> None:
        async with coordinator.begin(), shop.session() as session:
            await session.execute(TAKE)

    async with coordinator:
        await fill_pool(coordinator, shop)
        await take()
        await sql(url, "DELETE FROM quorate_branches WHERE gid = 'identity'")
        await until(lambda: "which is another database" in caplog.text)
        with pytest.raises(BadRequest, match="which is another database"):
            await take()

    assert 7 == await stock_of(url)


async def test_open_connections_are_refused_once_a_new_connection_has_seen_another_identity(tmp_path: Path, postgresql):
    url = await new_stock(postgresql, tmp_path, "main")
    database = SqlDatabase("main", url)
    await database.open("0" * 16)
    try:
        async with database.connections.control():
            await sql(url, "DELETE FROM quorate_branches WHERE gid = 'identity'")
            with pytest.raises(BadRequest, match="which is another database"):
                await database.read_identity()
        for _ in range(2):  # The pool has two connections, and only one of them was open before the change.
            with pytest.raises(BadRequest, match="which is another database"):
                await database.prepared()
    finally:
        await database.close()


@pytest.mark.full
async def test_without_verification_in_each_scan_open_connections_write_to_another_database(cluster, tmp_path, postgresql, monkeypatch):
    scans = []
    monkeypatch.setattr(Participants, "verify", lambda *arguments: scans.append(1) or Participants.open(*arguments))
    url = await new_stock(postgresql, tmp_path, "main")
    coordinator = Coordinator(cluster)
    shop = coordinator.database("main", url, mode="xa")

    async def take() -> None:
        async with coordinator.begin(), shop.session() as session:
            await session.execute(TAKE)

    async with coordinator:
        await fill_pool(coordinator, shop)
        await take()
        await sql(url, "DELETE FROM quorate_branches WHERE gid = 'identity'")
        scans.clear()
        await until(lambda: len(scans) > 2)
        await take()

    assert 4 == await stock_of(url)


async def test_a_branch_that_ends_during_a_scan_is_not_finished_again(cluster: Client, tmp_path: Path, postgresql, monkeypatch, caplog):
    url = await new_stock(postgresql, tmp_path, "main")
    coordinator = Coordinator(cluster)
    shop = coordinator.database("main", url, mode="at")
    real, listings, ended = ATDatabase.unfinished, [], asyncio.Event()

    async def delayed(database: ATDatabase, coordinator_id: str) -> object:
        found = await real(database, coordinator_id)
        if found or listings:
            listings.append(found)
            if len(listings) == 2:  # The coordinator is asked about a branch that two scans have found.
                await ended.wait()
        return found

    monkeypatch.setattr(ATDatabase, "unfinished", delayed)
    async with coordinator:
        with suppress(Stop):
            async with coordinator.begin() as tx:
                async with shop.session() as session:
                    await session.execute(TAKE)
                await until(lambda: len(listings) == 2)
                raise Stop
        await until_ended(cluster, tx.gid)
        ended.set()
        await until(lambda: len(listings) > 3)

    assert await sql(url, "SELECT gid FROM quorate_undo") == []
    assert "brought back" not in caplog.text


async def test_records_are_deleted_by_the_horizon_and_not_by_the_clock_of_the_process(cluster: Client, tmp_path: Path, monkeypatch) -> None:
    url = await new_stock(None, tmp_path, "main")
    coordinator = Coordinator(cluster)
    coordinator.database("main", url, mode="local")
    real, horizons, ancient = CoordinatorLog.cleanup_horizon, [], f"{1:012x}{0:020x}"

    async def recorded(log: CoordinatorLog):
        horizons.append(await real(log))
        return horizons[-1]

    async def later(log: CoordinatorLog):
        return began_ms(ancient) + ROW_RETENTION_MS + 1, ()

    async def gids() -> list[tuple[object, ...]]:
        return await sql(url, "SELECT gid FROM quorate_branches WHERE gid <> 'identity'")

    async def is_deleted() -> bool:
        return not await gids()

    async with coordinator:
        await sql(url, f"INSERT INTO quorate_branches VALUES ('{ancient}', 'main', 1, 'commit')")
        monkeypatch.setattr(CoordinatorLog, "cleanup_horizon", recorded)
        await until(lambda: len(horizons) > 1)
        assert ({(0, frozenset())}, [(ancient,)]) == (set(horizons), await gids())  # A new cluster has not watched its clock for a day yet.
        monkeypatch.setattr(CoordinatorLog, "cleanup_horizon", later)
        await until(is_deleted)
