"""Alembic's autogenerate spares Quorate's tables, and a table that has been dropped anyway is reported."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import inspect, text

from quorate import Client, Lock, Refused, SqlBackend, clock
from quorate.primitives.backends.sql.tables import COLUMNS
from quorate.sql_tables import CONTENTS
from quorate.transactions import Coordinator, Outcome, detached
from quorate.transactions.application.doctor import examine
from quorate.transactions.model.administration import Administration
from tests.support.databases import new_user
from tests.support.transactions.services import cluster, new_stock, sql, stock_of
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster"]

WITH_ROWS = ["quorate_branches", "quorate_dead_letters", "quorate_inbox", "quorate_outbox", "quorate_results", "quorate_undo"]
WITNESSES = {f"{table}_witness" for table in WITH_ROWS}


@pytest.fixture(params=["sqlite", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("postgresql", "mariadb", "mysql"))])
def host(request: pytest.FixtureRequest):
    return request.param != "sqlite" and request.getfixturevalue(request.param)


async def use_all_tables(cluster: Client, url: str) -> None:
    coordinator = Coordinator(cluster, service="shop")
    shop = coordinator.database("shop", url, mode="at")
    outbox = shop.outbox(lambda topic, message: None)
    async with coordinator:
        await shop._resource.results.prepare()  # The first database action of a durable saga does this.
        async with coordinator.begin(), shop.session() as session:
            await session.execute(text("UPDATE stock SET n = n - 1"))
        async with shop.engine.begin() as connection:
            await shop.is_first_delivery(connection, "billing", "1")
            await outbox.send(connection, "reminders", 7, delay=86_400)
            names = set(await connection.run_sync(lambda plain: inspect(plain).get_table_names()))
            assert {"stock", *CONTENTS} == names - (WITNESSES if url.startswith("mysql") else set())


def losses_in(report: str) -> list[str]:
    return sorted(re.findall(r"(quorate_\w+) has been dropped", report))


@pytest.mark.parametrize("dropped", [list(CONTENTS), pytest.param(["quorate_outbox"], marks=pytest.mark.full)], ids=["all", "one"])
async def test_the_next_start_reports_dropped_tables_once_and_works(cluster: Client, tmp_path: Path, host, dropped, caplog) -> None:
    url, lost = await new_stock(host, tmp_path, "shop"), [each for each in WITH_ROWS if each in dropped]
    await use_all_tables(cluster, url)
    assert [] == losses_in(caplog.text)
    await sql(url, *(f"DROP TABLE {table}" for table in dropped))

    await (log := Administration(cluster)).open()
    findings = await examine("shop", url, log, finish=False, mode="at", all_addresses={})
    assert [lost] == [losses_in(each.detail) for each in findings if not each.is_fine]
    for _ in range(2):
        await use_all_tables(cluster, url)
        assert lost == losses_in(caplog.text)
    assert 7 == await stock_of(url)


async def test_a_rollback_is_mixed_only_if_its_undo_record_may_have_been_dropped(cluster: Client, tmp_path: Path, host) -> None:
    url = await new_stock(host, tmp_path, "shop")
    coordinator, restarted = (Coordinator(cluster, service="shop") for _ in range(2))
    shop, _ = (each.database("shop", url, mode="at") for each in (coordinator, restarted))

    @coordinator.action
    async def try_to_stock() -> None:
        async with shop.session() as session:
            await session.execute(text("INSERT INTO stock VALUES (2, 0)"))
        raise Refused("sold out")

    async with coordinator:
        with pytest.raises(LookupError):
            async with coordinator.begin() as earlier:
                async with shop.session() as session:
                    await session.execute(text("UPDATE stock SET n = n - 1"))
                with detached():
                    await sql(url, "DROP TABLE quorate_undo")
                    async with restarted:
                        raise LookupError
        replaced_ms = clock.unix_ms()
        await until(lambda: earlier._life.log.now_ms() > replaced_ms)
        with pytest.raises(LookupError):
            async with coordinator.begin() as later:
                with pytest.raises(Refused, match="sold out"):
                    await try_to_stock()
                await later.send("orders", 7)  # This undoes the session, so the rollback finds no record either.
                raise LookupError

    assert (Outcome.MIXED, Outcome.ROLLED_BACK, 9) == (earlier.outcome, later.outcome, await stock_of(url))
    assert "dropped" in earlier.differences[0]


@pytest.mark.full
async def test_the_tables_of_an_older_release_get_witnesses(cluster: Client, tmp_path: Path, host, caplog, monkeypatch) -> None:
    url = await new_stock(host, tmp_path, "shop")
    with monkeypatch.context() as older:
        older.setattr("quorate.transactions.application.sql.witnesses.CONTENTS", {})
        await use_all_tables(cluster, url)
    await use_all_tables(cluster, url)
    await sql(url, *(f"DROP TABLE {table}" for table in CONTENTS))
    await use_all_tables(cluster, url)

    assert WITH_ROWS == losses_in(caplog.text)


@pytest.mark.full
async def test_mysql_lets_an_administrator_drop_the_user_even_after_release_0_5(cluster: Client, tmp_path: Path, mysql8, caplog) -> None:
    name = await mysql8.new_database()
    user, administrator = await new_user(mysql8, f"ALL ON {name}.*"), await new_user(mysql8, "CREATE USER ON *.*")
    url = mysql8.url(name, "asyncmy", user)
    await sql(url, "CREATE TABLE stock (id INT PRIMARY KEY, n INT)", "INSERT INTO stock VALUES (1, 10)")
    await use_all_tables(cluster, url)
    for witness in WITNESSES:
        await sql(url, f"DROP TABLE {witness}", f"CREATE PROCEDURE {witness}() SQL SECURITY INVOKER DO 0")
    await sql(url, "DROP TABLE quorate_outbox")

    await use_all_tables(cluster, url)

    assert ["quorate_outbox"] == losses_in(caplog.text)
    await sql(mysql8.url("", "asyncmy", administrator), f"DROP USER {user}")


ENV_PY = """
from alembic import context
from sqlalchemy import MetaData, create_engine
from quorate import SqlBackend, alembic_filter, sync
from quorate.sync.transactions import Coordinator

url, options = {url!r}, dict()
{setup}
with create_engine(url).connect() as connection:
    context.configure(connection=connection, target_metadata=MetaData(), **options)
    context.run_migrations()
"""
SETUPS = {
    "": {"stock", "quorate_votes", *CONTENTS, *COLUMNS},
    "options['include_name'] = alembic_filter()": {"stock", "quorate_votes"},
    "options['include_name'] = alembic_filter(lambda name, kind, parents: name != 'stock')": {"quorate_votes"},
    "Coordinator(service='shop').database('shop', url, mode='local')": {"stock", "quorate_votes"},
    "SqlBackend(url)": {"stock", "quorate_votes"},
    "sync.SqlBackend(create_engine(url))": {"stock", "quorate_votes"},
}


@pytest.mark.full
async def test_autogenerate_drops_only_the_tables_of_the_application(cluster: Client, tmp_path: Path, host) -> None:
    def alembic(*words: str) -> None:
        subprocess.run([sys.executable, "-m", "alembic", *words], cwd=tmp_path, check=True, timeout=PATIENCE_S)

    url = await new_stock(host, tmp_path, "shop")
    await use_all_tables(cluster, url)
    async with SqlBackend(url) as backend, Lock("a", on=backend):
        pass
    await sql(url, "CREATE TABLE quorate_votes (id INT PRIMARY KEY)")
    plain_url = url.replace("+aiosqlite", "").replace("+asyncpg", "+psycopg").replace("+asyncmy", "+pymysql")
    alembic("init", "migrations")

    for setup, expected in SETUPS.items():
        (tmp_path / "migrations/env.py").write_text(ENV_PY.format(url=plain_url, setup=setup))
        alembic("revision", "--autogenerate")
        [revision] = (tmp_path / "migrations/versions").glob("*.py")
        expected = expected | WITNESSES if url.startswith("mysql") and not setup else expected
        assert expected == set(re.findall(r"(?:_table\(|table_name=)'(\w+)'", revision.read_text())), setup
        revision.unlink()
