"""Each private or undocumented member of SQLAlchemy and the drivers still has the meaning on which Quorate relies."""

import subprocess
import sys

import asyncpg
import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from quorate.transactions.application.sql import sqlalchemy_internals as internals
from quorate.transactions.application.sql.cursors import BufferedCursor
from tests.support.databases import Server


@pytest.mark.parametrize("scheme", ["sqlite", "postgresql+psycopg", "postgresql+psycopg2", "mariadb+pymysql"])
def test_the_arguments_of_an_engine_can_be_read_back(scheme: str) -> None:
    given = {"isolation_level": "SERIALIZABLE", "json_serializer": repr, "json_deserializer": str, "pool_pre_ping": True, "pool_recycle": 7}

    assert given == internals.engine_arguments(create_engine(f"{scheme}://", **given))
    assert [None, None, None, False, -1] == list(internals.engine_arguments(create_engine(f"{scheme}://")).values())


def test_the_listeners_of_an_engine_and_a_session_can_be_listed() -> None:
    def listener(*_: object) -> None: ...

    engine, session, names = create_engine("sqlite://"), Session(), ["begin", "engine_connect", "checkout"]
    for name in names:
        event.listen(engine, name, listener)
    event.listen(session, "before_commit", listener)

    assert names == [name for name, found in internals.connection_listeners(engine).items() if listener in found]
    assert listener in internals.session_listeners(session, "before_commit")
    assert listener not in internals.session_listeners(Session(), "before_commit")


@pytest.mark.parametrize(("mode", "expected"), [("ANSI_QUOTES", True), ("NO_BACKSLASH_ESCAPES", False)])
async def test_backslash_escapes_follow_the_sql_mode(mariadb: Server, mode: str, expected: bool) -> None:
    engine = create_async_engine(mariadb.url(await mariadb.new_database(), "asyncmy"), connect_args={"sql_mode": mode})
    async with engine.connect():
        pass
    await engine.dispose()

    assert expected == internals.has_backslash_escapes(engine.dialect)


async def test_a_result_reads_from_a_replaced_cursor() -> None:
    def replace(connection, statement, many, parameters, options, result) -> None:
        internals.replace_cursor(result, lambda cursor: BufferedCursor([*cursor.fetchall(), (2,)]))

    engine = create_async_engine("sqlite+aiosqlite://")
    try:
        async with engine.connect() as connection:
            event.listen(connection.sync_connection, "after_execute", replace)
            assert [(1,), (2,)] == (await connection.execute(text("SELECT 1"))).all()
    finally:
        await internals.greenlet_spawn(engine.sync_engine.dispose)


async def test_asyncpg_opens_a_cursor_only_inside_a_transaction(postgresql: Server) -> None:
    connection = await asyncpg.connect(postgresql.url(await postgresql.new_database(), "asyncpg").replace("+asyncpg", ""))
    send = connection.execute
    try:
        await send("BEGIN")
        assert [1] == [row[0] async for row in connection.cursor("SELECT 1")]
        await send("COMMIT")
        with pytest.raises(asyncpg.NoActiveSQLTransactionError):
            await connection.cursor("SELECT 1")
    finally:
        await connection.close()


@pytest.mark.full
@pytest.mark.parametrize(("first", "expected"), [("import psycopg", "True"), ("pass", "False")])
def test_psycopg_waits_in_c_if_it_is_imported_before_gevent_patches(first: str, expected: str) -> None:
    program = f"""{first}; from gevent import monkey; monkey.patch_all()
from quorate.transactions.application.sql.psycopg_internals import waits_in_c
print(waits_in_c())"""

    assert expected == subprocess.check_output([sys.executable, "-c", program], text=True).strip()
