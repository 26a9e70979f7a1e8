"""`quorate transactions doctor` and `work`, on real databases in which a dead process has left a prepared branch."""

import asyncio
import json
import os
import signal
import sqlite3
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgpack import packb
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import connect
from quorate.transactions import Coordinator
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.records import RESOLUTIONS, Branch, Mode, State
from quorate.transactions.model.resources import BranchId
from tests.full.transactions.live_cluster import Node, World
from tests.support.cli.command import Command
from tests.support.databases import WITH_MYSQL, Server, mariadb, mysql, mysql8, postgresql
from tests.support.transactions.services import sql
from tests.support.transactions.sql.account import Account, new_account

__all__ = ["mariadb", "mysql", "mysql8", "postgresql"]


class Bank(NamedTuple):
    """A database with one balance, at first 0."""

    account: Account
    endpoints: str

    async def leave(self, *, is_registered: bool, gid: str = "") -> str:
        """Prepares and abandons a branch that sets the balance to 5, optionally logs its commit, and returns the transaction's ID."""
        async with connect(self.endpoints) as client:
            log = Administration(client)
            await log.open()
            database = SqlDatabase("bank", self.account.url)
            await database.open(log.id)
            gid = await log.begin_without_caller(lasts=60) if is_registered else gid or log.new_gid()
            work = await database.begin(BranchId(log.id, gid, "bank"), timeout=10)
            if is_registered:
                await log.register(gid, [Branch("bank", Mode.XA, "bank", details=packb(dict(work.details)))], timeout=5)
            await work.session.execute(text("UPDATE account SET balance = 5"))
            await work.prepare()
            await database.close()
            if is_registered:
                assert await log.decide(gid, commit=True, ready=["bank"], timeout=5) == (Outcome.COMMITTED, "")
        return gid

    async def read(self) -> int:
        engine = create_async_engine(self.account.url)
        async with engine.connect() as connection:
            balance = await connection.scalar(text("SELECT balance FROM account"))
        await engine.dispose()
        return int(balance)


@pytest.fixture(params=WITH_MYSQL)
async def bank(request: pytest.FixtureRequest, world: World) -> AsyncIterator[Bank]:
    async with new_account(request.getfixturevalue(request.param)) as account:
        yield Bank(account, world.cluster.endpoints)


async def examined(quorate: Command, bank: Bank, url: str, *words: str) -> tuple[int, list[dict[str, Any]]]:
    """The doctor's exit code, and what it has found."""
    words = "transactions", "doctor", "--database", "bank=env:BANK", "--json", *words
    ran = await asyncio.to_thread(quorate, *words, environment={"QUORATE_ENDPOINTS": bank.endpoints, "BANK": url})
    return ran.code, json.loads(ran.out)


@pytest.mark.exhaustive(keep=4)
@pytest.mark.parametrize("mode", ["xa", "at", "local"])
async def test_the_doctor_names_missing_privileges_before_any_program_has_used_the_database(
    bank: Bank, quorate: Command, mode: str
) -> None:
    user = f"u{uuid.uuid4().hex[:8]}"
    url = make_url(bank.account.url)
    is_postgresql = url.get_backend_name() == "postgresql"
    await bank.account.execute(f"CREATE USER {user}" if is_postgresql else f"CREATE USER {user} IDENTIFIED BY 'secret'")
    if not is_postgresql:
        await bank.account.execute(f"GRANT SELECT, UPDATE ON account TO {user}")
    address = url.set(username=user).render_as_string(hide_password=False)
    code, [settings, tables] = await examined(quorate, bank, address, "--mode", mode)
    await bank.account.execute(*tables["detail"].partition("run: ")[2].strip(";").split("; "))

    assert (1, True, False) == (code, settings["is_fine"], tables["is_fine"])
    assert (mode == "at") == ("quorate_undo" in tables["detail"])
    assert mode == "xa" or "XA_RECOVER_ADMIN" not in tables["detail"]
    code, [*_, tables] = await examined(quorate, bank, address, "--mode", mode)
    assert (0, "tables", True) == (code, tables["what"], tables["is_fine"])

    code, [*_, tables] = await examined(quorate, bank, address, "--mode", mode, "--sagas")
    assert (1, True) == (code, "quorate_results" in tables["detail"])
    await bank.account.execute(*tables["detail"].partition("run: ")[2].strip(";").split("; "))
    assert 0 == (await examined(quorate, bank, address, "--mode", mode, "--sagas"))[0]


@pytest.mark.parametrize("mode", ["at", "local"])
async def test_the_doctor_accepts_sqlite_in_the_modes_that_do_not_prepare(
    world: World, quorate: Command, tmp_path: Path, mode: str
) -> None:
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    words = "transactions", "doctor", "--database", "shop=env:SHOP", "--json", "--mode", mode
    environment = {"QUORATE_ENDPOINTS": world.cluster.endpoints, "SHOP": url}
    unused = await asyncio.to_thread(quorate, *words, environment=environment)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert [] == connection.execute("SELECT name FROM sqlite_master").fetchall()
    tx = Coordinator(world.cluster.endpoints)
    tx.database("shop", url, mode=mode)
    async with tx:
        used = await asyncio.to_thread(quorate, *words, environment=environment)

    assert (0, 0) == (unused.code, used.code), (unused, used)
    assert "used by this coordinator" in used.out


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize(("choice", "balance"), [(0, 5), (1, 0)])
async def test_the_doctor_finds_an_orphaned_branch_and_leaves_it_without_proof(
    bank: Bank, quorate: Command, choice: int, balance: int
) -> None:
    async def doctor() -> tuple[int, list[tuple[str, bool]]]:
        code, found = await examined(quorate, bank, bank.account.url)
        return code, [(each["what"], each["is_fine"]) for each in found]

    unused = await doctor()
    await bank.leave(is_registered=False)
    code, [*_, left] = await examined(quorate, bank, bank.account.url, "--finish-orphans")
    found = await doctor()
    engine = create_async_engine(bank.account.url, isolation_level="AUTOCOMMIT")
    async with engine.connect() as connection:
        await connection.exec_driver_sql(left["detail"].split("`")[1::2][choice])
    await engine.dispose()

    assert (0, [("settings", True), ("tables", True)]) == unused
    fit = [("settings", True), ("tables and rights", True)]
    assert [1, (1, [*fit, ("orphan", False)]), (0, [*fit, ("orphans", True)])] == [code, found, await doctor()]
    assert balance == await bank.read()


@pytest.mark.exhaustive(keep=2)
async def test_the_doctor_rolls_back_an_orphan_whose_transaction_the_coordinator_has_rolled_back(bank: Bank, quorate: Command) -> None:
    async with connect(bank.endpoints) as client:
        log = Administration(client)
        gid = await log.begin_without_caller(lasts=60)
        await log.decide(gid, commit=False, timeout=5)
    await bank.leave(is_registered=False, gid=gid)
    code, [*_, finished] = await examined(quorate, bank, bank.account.url, "--finish-orphans")

    assert (0, "orphan", 0) == (code, finished["what"], await bank.read())
    assert "orphans" == (await examined(quorate, bank, bank.account.url))[1][-1]["what"]


@pytest.mark.exhaustive(keep=2)
async def test_the_doctor_commits_an_orphan_whose_transaction_has_committed_another_branch(bank: Bank, quorate: Command) -> None:
    gid = await bank.leave(is_registered=False)
    await sql(bank.account.url, f"INSERT INTO quorate_branches VALUES ('{gid}', 'shop', 1, 'prepare')")
    code, found = await examined(quorate, bank, bank.account.url, "--finish-orphans")

    assert (0, 5) == (code, await bank.read())
    assert "another branch of its transaction has committed in bank" in found[-1]["detail"]


@pytest.mark.exhaustive(keep=4)
@pytest.mark.parametrize("stage", ["claimed", "released", "adopted"])
async def test_the_doctor_lists_and_finishes_the_branch_of_a_lost_coordinator(bank: Bank, quorate: Command, stage: str) -> None:
    branch = BranchId("f" * 16, uuid.uuid4().hex, "bank")
    lost = SqlDatabase("bank", bank.account.url)
    await lost.open(branch.coordinator)
    work = await lost.begin(branch, timeout=10)
    await work.session.execute(text("UPDATE account SET balance = 5"))
    await work.prepare()
    await lost.close()
    if stage != "claimed":
        await sql(bank.account.url, "DELETE FROM quorate_coordinator")
    if stage == "adopted":
        tx = Coordinator(bank.endpoints)
        tx.database("bank", bank.account.url, mode="xa")
        async with tx:
            pass
    for words in (), ("--mode", "at"), ("--finish-orphans",):
        code, found = await examined(quorate, bank, bank.account.url, *words)
        assert (1, False) == (code, found[-1]["is_fine"]) and str(branch) in found[-1]["detail"]
    if stage == "claimed":
        assert "first finish its prepared branches" in found[-2]["detail"]
    await sql(bank.account.url, f"INSERT INTO quorate_branches VALUES ('{branch.gid}', 'shop', 1, 'prepare')")
    code, found = await examined(quorate, bank, bank.account.url, "--finish-orphans")

    assert (stage == "claimed", True, 5) == (code, found[-1]["is_fine"], await bank.read())


async def test_the_doctor_ignores_the_branch_of_another_coordinator_in_another_database(
    world: World, mariadb: Server, quorate: Command
) -> None:
    async with new_account(mariadb) as own, new_account(mariadb) as other:
        for account in own, other:
            database = await account.manager()
        work = await database.begin(branch := BranchId("f" * 16, uuid.uuid4().hex, "bank"), timeout=10)
        await work.session.execute(text("UPDATE account SET balance = 5"))
        await work.prepare()
        _, found = await examined(quorate, Bank(own, world.cluster.endpoints), own.url)
        await database.finish(branch, commit=False, details={})

    assert str(branch) not in str(found)


@pytest.mark.exhaustive(keep=5)
@pytest.mark.parametrize(
    ("commit", "resolved", "has_ended", "balance"),
    [
        (True, State.ROLLED_BACK, True, None),
        (False, State.COMMITTED, True, None),
        (True, State.COMMITTED, True, 5),
        (True, State.ROLLED_BACK, False, 0),
        (False, State.COMMITTED, False, 5),
    ],
)
async def test_the_doctor_follows_a_resolution_or_leaves_the_branch(
    bank: Bank, quorate: Command, commit: bool, resolved: State, has_ended: bool, balance: int | None
) -> None:
    async with connect(bank.endpoints) as client:
        log = Administration(client)
        gid, names = await log.begin_without_caller(lasts=60), ["bank", "gone"]
        await log.register(gid, [Branch(name, Mode.XA, name) for name in names], timeout=5)
        await bank.leave(is_registered=False, gid=gid)
        await log.decide(gid, commit=commit, ready=names, timeout=5)
        for name in names if has_ended else names[:1]:
            await log.resolve(gid, name, RESOLUTIONS[resolved] + "by hand")
    code, [*_, found] = await examined(quorate, bank, bank.account.url, "--finish-orphans")

    assert (balance is None, "orphan", balance or 0) == (code, found["what"], await bank.read())
    if balance is None:
        await roll_back_as_advised(bank, found)


async def roll_back_as_advised(bank: Bank, finding: dict[str, Any]) -> None:
    engine = create_async_engine(bank.account.url, isolation_level="AUTOCOMMIT")
    async with engine.connect() as connection:
        await connection.exec_driver_sql(finding["detail"].split("`")[-2])
    await engine.dispose()


@pytest.mark.exhaustive(keep=2)
async def test_the_doctor_does_not_roll_back_a_branch_whose_sibling_has_committed(bank: Bank, quorate: Command) -> None:
    async with connect(bank.endpoints) as client:
        log = Administration(client)
        gid = await log.begin_without_caller(lasts=60)
        await log.decide(gid, commit=False, timeout=5)
    await bank.leave(is_registered=False, gid=gid)
    await sql(bank.account.url, f"INSERT INTO quorate_branches VALUES ('{gid}', 'shop', 1, 'prepare')")
    code, [*_, found] = await examined(quorate, bank, bank.account.url, "--finish-orphans")

    assert 1 == code and "rolled back, but another branch" in found["detail"]
    await roll_back_as_advised(bank, found)


@pytest.mark.exhaustive(keep=2)
async def test_the_worker_finishes_the_branches_of_a_dead_process(bank: Bank, nodes: list[Node], quorate: Command) -> None:
    gid = await bank.leave(is_registered=True)
    code, [*_, waiting] = await examined(quorate, bank, bank.account.url, "--finish-orphans")
    assert (1, "prepared") == (code, waiting["what"]) and "quorate transactions work" in waiting["detail"]
    command = [sys.executable, "-m", "quorate.cli.main", "transactions", "work", "--database", "bank=env:BANK"]
    environment = os.environ | {"QUORATE_ENDPOINTS": bank.endpoints, "BANK": bank.account.url}
    worker = await asyncio.create_subprocess_exec(*command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        assert worker.stdout is not None
        assert b"finishing branches in bank; press Ctrl-C to stop\n" == await worker.stdout.readline()
        await nodes[0].finished(gid)
    finally:
        worker.send_signal(signal.SIGINT)
        output, complaints = await worker.communicate()

    assert 5 == await bank.read()
    assert (0, b"", b"") == (worker.returncode, output, complaints)
