"""The synchronous SQL backend accepts an application's Engine, and refuses one whose locks it would store elsewhere."""

import asyncio
import re
from pathlib import Path

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, NullPool, create_engine, event, inspect
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.sync import BadRequest, Busy, Lock, OncePerPeriod, SqlBackend
from tests.support.databases import Server, as_administrator, mariadb, new_user, postgresql
from tests.support.pgbouncer import pgbouncer
from tests.support.sync.programs import Start, name, start
from tests.support.waiting import wait_until

__all__ = ["mariadb", "name", "pgbouncer", "postgresql", "start"]

full = pytest.mark.full


def new_url(server: Server, driver: str) -> str:
    return server.url(asyncio.run(server.new_database()), driver)


def engine_of(url: str, **options: object) -> Engine:
    return create_engine(url, poolclass=NullPool, **options)


def lock_once(database: object) -> None:
    with SqlBackend(database) as backend, Lock("a", on=backend):
        pass


def refusal(engine: Engine) -> str:
    """Returns the error of a backend on the engine, which must be the same for each attempt."""
    with SqlBackend(engine) as backend:
        with pytest.raises(BadRequest) as first:
            Lock("a", on=backend).acquire()
        with pytest.raises(BadRequest, match=re.escape(first.value.message)):
            Lock("a", on=backend).acquire()
    return first.value.message


def advised_url(url: str, message: str) -> str:
    return url + re.findall(r"as in (\?\S+),", message)[0]


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    kind, _, driver = request.param.partition("-")
    return f"sqlite:///{tmp_path}/locks.db" if kind == "sqlite" else new_url(request.getfixturevalue(kind), driver)


@pytest.mark.parametrize(
    "url",
    ["postgresql-psycopg2", *(pytest.param(each, marks=full) for each in ("postgresql-psycopg", "mariadb-pymysql", "sqlite"))],
    indirect=True,
)
def test_an_engine_with_an_exhausted_pool_shares_its_locks_with_its_url(url: str) -> None:
    engine = create_engine(url, pool_size=1, max_overflow=0, pool_timeout=0.1)
    with engine.connect(), SqlBackend(engine) as backend, SqlBackend(url) as other, Lock("a", on=backend), pytest.raises(Busy):
        Lock("a", on=other, timeout=0).acquire()
    engine.dispose()


@full
def test_the_backends_of_flask_requests_share_one_connection(postgresql: Server) -> None:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = new_url(postgresql, "psycopg2")
    db = SQLAlchemy(app)
    app.get("/")(lambda: OncePerPeriod("report", period="100w", timezone="UTC", on=SqlBackend(db.engine))(lambda: "ran")() or "skipped")

    assert ["ran", "skipped", "skipped"] == [app.test_client().get("/").text for _ in range(3)]
    with app.app_context(), SqlBackend(db.engine):
        query = f"SELECT count(*) FROM pg_stat_activity WHERE datname = '{db.engine.url.database}'"
        wait_until(lambda: [(1,)] == asyncio.run(as_administrator(postgresql, query)))
    with pytest.raises(BadRequest, match=r"got SQLAlchemy; with Flask-SQLAlchemy, pass db\.engine"):
        SqlBackend(db)


@pytest.mark.parametrize("how", ["connect_args", *(pytest.param(each, marks=full) for each in ("connect", "begin", "translation"))])
def test_another_schema_is_refused_with_a_url_that_reaches_it(postgresql: Server, how: str) -> None:
    url = new_url(postgresql, "psycopg2")
    engine = engine_of(url, connect_args={"options": "-c search_path=tenant"} if how == "connect_args" else {})
    with engine_of(url).begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA tenant; COMMENT ON SCHEMA tenant IS 'quorate: separate'")
    if how == "connect":
        event.listen(engine, "connect", lambda driver, _: (driver.cursor().execute("SET search_path = tenant"), driver.commit()))
    elif how == "begin":
        event.listen(engine, "begin", lambda connection: connection.connection.cursor().execute("SET LOCAL search_path = tenant"))
    elif how == "translation":
        engine = engine.execution_options(schema_translate_map={None: "tenant"})

    message = refusal(engine)
    assert "its schema is 'tenant' instead of 'public'" in message
    lock_once(advised_url(url, message))
    assert [False, True] == [inspect(engine_of(url)).has_table("quorate_locks", schema) for schema in ("public", "tenant")]


@full
@pytest.mark.parametrize("url", ["postgresql-psycopg", "mariadb-pymysql", "sqlite"], indirect=True)
def test_another_database_is_refused(url: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    engine = engine_of(url)
    if url.startswith("sqlite"):
        event.listen(engine, "do_connect", lambda dialect, *_: dialect.connect(tmp_path / "other.db"))
    else:
        other = asyncio.run(request.getfixturevalue(kind := "postgresql" if url.startswith("postgresql") else "mariadb").new_database())
        engine = engine_of(url, connect_args={"dbname" if kind == "postgresql" else "database": other})

    assert re.search("its (database|file) is .* instead of", refusal(engine))
    assert [] == inspect(engine_of(url)).get_table_names()


@full
def test_settings_that_do_not_matter_to_locks_are_accepted(postgresql: Server, pgbouncer: Server) -> None:
    url, role = new_url(postgresql, "psycopg2"), asyncio.run(new_user(postgresql))
    options = f"-c TimeZone=Asia/Tokyo -c statement_timeout=9000 -c search_path=public,pg_catalog -c role={role}"
    engine = engine_of(url, connect_args={"options": options, "sslmode": "disable"}, isolation_level="SERIALIZABLE")
    event.listen(engine, "begin", lambda connection: connection.connection.cursor().execute("SET LOCAL lock_timeout = 5"))
    lock_once(engine)
    lock_once(engine_of(engine.url.set(port=pgbouncer.port)))
    lock_once(create_async_engine(engine.url.set(drivername="postgresql+asyncpg")))


@full
def test_a_listener_that_needs_the_current_request_is_refused(postgresql: Server) -> None:
    engine = engine_of(new_url(postgresql, "psycopg"))
    event.listen(engine, "engine_connect", lambda _: {}["tenant"])

    assert "cannot connect in a background thread: KeyError('tenant')" in refusal(engine)


@full
@pytest.mark.parametrize("url", ["postgresql-psycopg2", "mariadb-pymysql", "sqlite"], indirect=True)
def test_forks_of_a_process_that_is_taking_locks_exclude_each_other(url: str, start: Start) -> None:
    """On SQLite, a child that inherits an open connection finds the file locked for ever."""
    if url.startswith("sqlite"):
        with engine_of(url).connect() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    source = """
        from quorate.sync.bridge import forking
        forking.IDLE_WAIT_S = LONG_S
        def work():
            with Lock(name, on=on, ttl=LONG_S):
                os.mkdir("held")
                os.rmdir("held")
        def keep_working():
            while True:
                work()
                time.sleep(0.002)
        work()
        in_daemon(keep_working)
        for _ in range(15):
            if not os.fork():
                work()
                sys.exit()
            wait_for_child()
        """
    program = start(f"sync.SqlBackend(__import__('sqlalchemy').create_engine({url!r}))", source)

    assert (0, "") == program.end()


@full
def test_exit_closes_the_connection_of_a_backend_that_is_no_longer_referenced(mariadb: Server, start: Start) -> None:
    def aborted() -> object:
        return asyncio.run(as_administrator(mariadb, "SHOW GLOBAL STATUS LIKE 'Aborted_clients'"))

    url, before = new_url(mariadb, "pymysql"), aborted()
    program = start("None", f"Lock(name, on=sync.SqlBackend({url!r})).acquire().release(); gc.collect()")

    assert (0, "") == program.end()
    query = f"SELECT 1 FROM information_schema.processlist WHERE db = '{engine_of(url).url.database}'"
    wait_until(lambda: not asyncio.run(as_administrator(mariadb, query)))
    assert before == aborted()
