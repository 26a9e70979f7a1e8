"""Every conclusion needs a write. tests/full/transactions/sql/test_change_of_primary.py shows why, with real replicas."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError

from quorate.errors import QuorateError
from quorate.transactions.application.at.resource_manager import ATDatabase
from quorate.transactions.application.doctor import _database_that_committed
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.application.sql.tables import Mark
from quorate.transactions.model.resources import Operation
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.support.databases import MariaDB, new_user, running
from tests.support.transactions.sql.ledger import SPEND, Ledger, new_ledger, spend

on_servers = pytest.mark.parametrize(
    "ledger", ["postgresql", *(pytest.param(each, marks=pytest.mark.full) for each in ("mariadb", "mysql"))], indirect=True
)


@on_servers
async def test_nothing_is_concluded_unless_the_proof_is_written(ledger: Ledger) -> None:
    database = ATDatabase("bank", ledger.url)
    await database.open(COORDINATOR)
    local, xa, tcc, absent = (new_branch() for _ in range(4))
    await ledger.execute(*map(database.tables.marker, (local, xa, tcc), (Mark.COMMIT, Mark.PREPARE, Mark.TRY)))
    conclusions: dict[str, Callable[[], Awaitable[object]]] = {
        "status check": lambda: database.settle(local),
        "outcome": lambda: database.recorded_commit(local),
        "vote": lambda: database.is_prepared(xa),
        "repeated commit": lambda: database.finish(xa, commit=True, details={}),
        "missing branch": lambda: database.finish(absent, commit=True, details={}),
        "contrary rollback": lambda: database.finish(xa, commit=False, details={}),
        "repeated phase": lambda: database.run(tcc, Operation.TRY, spend),
        "lost phase": lambda: database._has_committed(tcc, Operation.TRY),
        "repeated undo": lambda: database.undo(absent),
        "orphan": lambda: _database_that_committed(absent.gid, {"bank": ledger.url}),
    }

    async def concluded() -> list[str]:
        names = []
        for name, conclude in conclusions.items():
            with suppress(QuorateError):
                await conclude()
                names.append(name)
        return names

    assert list(conclusions) == await concluded()
    await ledger.execute("ALTER TABLE quorate_branches ADD CHECK (gid <> 'proof')")  # This also fails if a proof has remained.
    assert [] == await concluded()
    await database.close()


@on_servers
async def test_a_user_who_may_not_delete_can_still_recover(ledger: Ledger, request: pytest.FixtureRequest) -> None:
    owner = SqlDatabase("bank", ledger.engine, mode="local")
    await owner.open(COORDINATOR)
    server = request.getfixturevalue(request.node.callspec.params["ledger"])
    grants = (f"SELECT, INSERT ON quorate_{name}" for name in ("coordinator", "branches"))
    user = await new_user(server, *grants, database=ledger.engine.url.database)
    database = SqlDatabase("bank", make_url(ledger.url).set(username=user), mode="local")
    await database.open(COORDINATOR)

    assert not await database.settle(new_branch())
    await database.close()


@pytest.mark.parametrize("ledger", ["postgresql-psycopg"], indirect=True)
async def test_a_read_only_error_renews_the_whole_pool_but_spares_open_transactions(ledger: Ledger) -> None:
    engine = create_engine(ledger.url)
    Connections("bank", ledger.engine).add_engine(engine)
    with engine.connect() as first, engine.connect() as second:
        for each in first, second:
            each.execute(text("SET default_transaction_read_only = on"))
            each.commit()
        with pytest.raises(DBAPIError, match="read-only"), first.begin_nested():
            first.execute(SPEND)
        assert 1 == first.scalar(text("SELECT 1"))

    with engine.connect() as first, engine.connect() as second:
        assert ["off", "off"] == [each.scalar(text("SHOW transaction_read_only")) for each in (first, second)]
    engine.dispose()


@pytest.mark.full
async def test_mariadb_reports_an_unsafe_wait_point_and_serves_reads_while_it_is_read_only(tmp_path: Path) -> None:
    with running(MariaDB, uuid4().hex) as server:
        async with new_ledger(server, tmp_path) as ledger, ledger.application("at") as application:
            connections = application.database._resource.connections
            for is_enabled in True, False:
                await server.execute(f"SET GLOBAL rpl_semi_sync_master_enabled = {is_enabled}")
                async with connections.control() as connection:
                    assert is_enabled == ("AFTER_SYNC" in str(await connections.dialect.durability(connection)))
            await server.execute("SET GLOBAL read_only = 1")

            await application.commit(lambda session: session.execute(text("SELECT * FROM account")))
            with pytest.raises(QuorateError, match="the server is read-only"):
                await application.commit(spend)
