"""Whichever driver and entry point an application uses, a password that requires TLS never reaches a server without TLS."""

import asyncio
import os
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import redis
from sqlalchemy import Engine, NullPool, create_engine, event, make_url
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

import quorate as aio
from quorate import sync
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.sql_engines import make_engine, make_sync_engine
from quorate.sync.transactions import Coordinator
from quorate.testkit.databases.servers import MariaDB, PostgreSQL
from quorate.transactions import JetStream, OutboxMessage, RabbitMQ, RedisStreams
from quorate.transactions.application.sql.connections import Connections
from tests.support.cli.command import Command, quorate
from tests.support.databases import Server, as_administrator, mariadb, running
from tests.support.plain_servers import PlainServer, plain_server
from tests.support.waiting import wait_until

__all__ = ["mariadb", "quorate"]

PASSWORD = "only-over-tls"
ASYNC = ("asyncpg", "psycopg_async", "asyncmy", "aiomysql")
SYNC = ("psycopg", "psycopg2", "pymysql", "mysqldb")
CERTIFY = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -addext subjectAltName=IP:127.0.0.1 -keyout server.key -out server.crt"


def kind_of(driver: str) -> str:
    return "postgresql" if "pg" in driver else "mysql"


def url_of(driver: str, port: int) -> str:
    return f"{kind_of(driver)}+{driver}://app:{PASSWORD}@127.0.0.1:{port}/shop"


def tls_arguments(driver: str) -> dict[str, Any]:
    return {
        "asyncpg": {"ssl": "require"},
        "pymysql": {"ssl": {"check_hostname": False}},
        "mysqldb": {"ssl_mode": "REQUIRED"},
    }.get(driver) or ({"sslmode": "require"} if "pg" in driver else {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)})


def engine_of(url: str, how: str, arguments: dict[str, Any]) -> Engine | AsyncEngine:
    """Returns an application's engine, which gets the arguments in the given way."""
    driver = make_url(url).get_driver_name()
    options: dict[str, Any] = {"connect_args": arguments} if how == "connect_args" else {}
    if driver == "mysqldb" and not find_spec("MySQLdb"):  # It must be compiled. PyMySQL imitates it well enough for an engine to exist.
        options["module"] = import_module("pymysql")
    if how == "creator":
        options["creator"] = lambda: engine.dialect.loaded_dbapi.connect(**engine.dialect.create_connect_args(engine.url)[1] | arguments)
    engine = (create_async_engine if driver in ASYNC else create_engine)(url, poolclass=NullPool, **options)
    plain = getattr(engine, "sync_engine", engine)
    if how == "do_connect":
        event.listen(plain, "do_connect", lambda dialect, record, positional, given: given.update(arguments))
    elif how == "connecting do_connect":
        event.listen(plain, "do_connect", lambda dialect, record, positional, given: dialect.connect(*positional, **given | arguments))
    return engine


def lock(database: Any, folder: Path) -> None:
    with sync.SqlBackend(database) as backend, sync.Lock("a", on=backend, timeout=0):
        pass


def lock_with_asyncio(database: Any, folder: Path) -> None:
    async def main() -> None:
        async with aio.SqlBackend(database) as backend, aio.Lock("a", on=backend, timeout=0):
            pass

    asyncio.run(main())


def transact(database: Any, folder: Path) -> None:
    coordinator = Coordinator(service="shop", data=folder / "data")
    shop = coordinator.database("shop", database, mode="local")
    with coordinator, coordinator.begin(), shop.session():
        pass


def transact_with_asyncio(database: Any, folder: Path) -> None:
    """Connects as the declared databases, outboxes and inboxes of the asyncio API do."""

    async def main() -> None:
        connections = Connections("shop", database)
        try:
            async with connections.control():
                pass
        finally:
            await connections.close()

    asyncio.run(main())


def use_ordinary_engine(database: Any, folder: Path) -> None:
    engine = Coordinator(service="shop", data=folder / "data").database("shop", database, mode="local").engine
    try:
        engine.connect().close()
    finally:
        engine.dispose()


def table() -> Iterator[Any]:
    for driver in (*ASYNC, *SYNC):
        is_async = driver in ASYNC
        # An application's own PyMySQL or mysqlclient connection can fall back to plain text, and Quorate has no part in a creator's.
        for how in ("url", "option file", "connect_args", "do_connect", "connecting do_connect", *["creator"] * (driver in SYNC[:2])):
            uses = [lock, transact, *[use_ordinary_engine] * (is_async or how in ("url", "option file"))]
            for use in [*uses, lock_with_asyncio, transact_with_asyncio] if is_async else uses:
                if how != "option file" or "pg" not in driver:
                    is_quick = use is transact_with_asyncio or (use, how) in ((lock, "connect_args"), (use_ordinary_engine, "connect_args"))
                    yield pytest.param(driver, how, use, marks=[] if is_quick else [pytest.mark.full])


def assert_no_login(server: PlainServer) -> None:
    assert server.connection_count
    assert not [each for each in (PASSWORD.encode(), b"app\0") if each in server.received]


@pytest.mark.parametrize(("driver", "how", "use"), list(table()))
def test_no_login_precedes_the_tls_that_is_required(driver: str, how: str, use: Callable[[Any, Path], None], tmp_path: Path) -> None:
    with plain_server(kind_of(driver)) as server:
        database: Any = url_of(driver, server.port)
        if how == "url":
            database += "?sslmode=require" if "pg" in driver else "?ssl-mode=REQUIRED"
        elif how == "option file":
            (tmp_path / "my.cnf").write_text("[client]\nssl-mode = REQUIRED\n")
            database += f"?read_default_file={tmp_path}/my.cnf"
        else:
            database = engine_of(database, how, tls_arguments(driver))
        with pytest.raises((QuorateError, DBAPIError)) as raised:
            use(database, tmp_path)

    if "cannot be copied" not in str(raised.value):
        assert_no_login(server)
    assert PASSWORD.encode() not in server.received


@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
def test_a_server_without_tls_is_named_as_the_cause(driver: str, tmp_path: Path) -> None:
    with plain_server("mysql") as server, pytest.raises(Unavailable, match="TLS is required, but the server does not offer it"):
        lock_with_asyncio(f"{url_of(driver, server.port)}?ssl-mode=REQUIRED", tmp_path)


@pytest.mark.parametrize("driver", ASYNC)
def test_a_server_without_tls_gets_the_password_if_nothing_requires_tls(driver: str, tmp_path: Path) -> None:
    with plain_server(kind_of(driver)) as server, pytest.raises(Unavailable):
        transact_with_asyncio(url_of(driver, server.port), tmp_path)

    assert b"app\0" in server.received


@pytest.mark.full
@pytest.mark.parametrize("driver", ASYNC)
@pytest.mark.parametrize("command", ["locks --backend env:URL", "transactions outbox --database shop=env:URL"])
def test_no_command_logs_in_without_tls(driver: str, command: str, quorate: Command) -> None:
    with plain_server(kind_of(driver)) as server:
        url = url_of(driver, server.port) + ("?sslmode=require" if "pg" in driver else "?ssl-mode=REQUIRED")
        ran = quorate(*command.split(), environment={"URL": url})

    assert 0 != ran.code
    assert "has TLS enabled" in ran.err or not command.startswith("locks")
    assert_no_login(server)


@pytest.mark.full
@pytest.mark.parametrize("options", [{"sslmode": "require"}, {"ssl_mode": "REQUIRED"}, {"ssl": {"cipher": "HIGH"}}])
def test_the_options_of_django_apply_to_the_first_login(options: dict[str, Any]) -> None:
    kind = "postgresql" if "sslmode" in options else "mysql"
    with plain_server(kind) as server:
        database = {"ENGINE": f"django.db.backends.{kind}", "NAME": "shop", "USER": "app", "PASSWORD": PASSWORD, "OPTIONS": options}
        database |= {"HOST": "127.0.0.1", "PORT": server.port}
        program = f"""if True:
            import asyncio, django.conf, pymysql
            pymysql.version_info = (2, 2, 1, "final", 0)
            pymysql.install_as_MySQLdb()
            django.conf.settings.configure(DATABASES={{"default": {database}}})
            from quorate.django.configuration import DatabaseSettings
            from quorate.django.engines import engine_for
            asyncio.run(engine_for(DatabaseSettings("default", None, None)).connect().start())
        """
        assert "OperationalError" in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr

    assert_no_login(server)


# Brokers and Redis


@pytest.mark.full
@pytest.mark.parametrize(
    ("publisher", "protocol", "scheme"), [(RedisStreams, "redis", "rediss"), (RabbitMQ, "amqp", "amqps"), (JetStream, "nats", "tls")]
)
@pytest.mark.parametrize("has_tls", [True, False])
async def test_a_publisher_sends_its_password_in_clear_text_only_with_a_plain_scheme(
    publisher: Any, protocol: str, scheme: str, has_tls: bool
) -> None:
    with plain_server(protocol) as server:
        broker = publisher(f"{scheme if has_tls else protocol}://app:{PASSWORD}@127.0.0.1:{server.port}")
        with pytest.raises(Unavailable):
            await broker.publish("orders", OutboxMessage("1", "orders", b"", "text/plain", None, {}))
        await broker.close()

    assert (True, not has_tls) == (server.connection_count > 0, PASSWORD.encode() in server.received)


@pytest.mark.parametrize(
    ("publisher", "url", "remedy"),
    [
        (RabbitMQ, "amqp://app:secret@host/?heartbeat=5&cafile=ca.pem", "amqps://"),
        (JetStream, "nats://app:secret@host?tls=true", "tls://"),
        (RedisStreams, "redis://app:secret@host?ssl_ca_certs=ca.pem", "rediss://"),
    ],
)
def test_a_publisher_refuses_tls_parameters_that_its_scheme_would_ignore(publisher: Any, url: str, remedy: str) -> None:
    with pytest.raises(BadRequest, match=f"start the URL with {remedy}") as raised:
        publisher(url)

    assert "secret" not in str(raised.value)
    publisher(remedy + url.partition("://")[2])


@pytest.mark.full
@pytest.mark.parametrize("client", [redis.Redis, redis.asyncio.Redis, redis.asyncio.RedisCluster])
def test_the_redis_backend_uses_the_tls_of_its_client(client: Any) -> None:
    with plain_server("redis") as server:
        backend = sync.RedisBackend(client(host="127.0.0.1", port=server.port, password=PASSWORD, ssl=True))
        with backend, pytest.raises(QuorateError):
            sync.Lock("a", on=backend, timeout=0).acquire()

    assert_no_login(server)


# Servers with TLS


class MariaDBWithTls(MariaDB):
    def _command(self) -> list[str]:
        subprocess.run(CERTIFY.split(), cwd=self.folder, check=True, capture_output=True, user=self.system_user or None)
        return [*super()._command(), f"--ssl-cert={self.folder}/server.crt", f"--ssl-key={self.folder}/server.key"]


@pytest.fixture(scope="module")
def mysql_with_tls() -> Iterator[tuple[Server, str]]:
    with running(MariaDBWithTls, f"mariadb-tls-{os.getpid()}") as server:
        yield server, f"{server.folder}/server.crt"


@pytest.fixture(scope="module")
def postgresql_with_tls() -> Iterator[tuple[Server, str]]:
    with running(PostgreSQL, f"postgresql-tls-{os.getpid()}") as server:
        asyncio.run(as_administrator(server, f"COPY (SELECT WHERE false) TO PROGRAM '{CERTIFY}'", "ALTER SYSTEM SET ssl = on"))
        asyncio.run(as_administrator(server, "SELECT pg_reload_conf()"))
        wait_until(lambda: [("on",)] == asyncio.run(as_administrator(server, "SHOW ssl")))
        yield server, f"{server.folder}/data/server.crt"


@pytest.mark.full
@pytest.mark.parametrize("use", [lock, transact])
@pytest.mark.parametrize(("driver", "how"), [("psycopg", "connect_args"), ("psycopg2", "creator"), ("pymysql", "do_connect")])
def test_the_authority_of_an_engine_verifies_the_server(driver: str, how: str, use: Any, request: Any, tmp_path: Path) -> None:
    server, authority = request.getfixturevalue(f"{kind_of(driver)}_with_tls")
    url = server.url(asyncio.run(server.new_database()), driver)

    def trusting(file: str) -> Engine | AsyncEngine:
        return engine_of(url, how, {"sslmode": "verify-full", "sslrootcert": file} if "pg" in driver else {"ssl": {"ca": file}})

    subprocess.run(CERTIFY.split(), cwd=tmp_path, check=True, capture_output=True)
    with pytest.raises(Unavailable, match="certificate verify failed"):
        use(trusting(f"{tmp_path}/server.crt"), tmp_path)
    use(trusting(authority), tmp_path)


@pytest.mark.full
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
def test_a_wrong_authority_is_named_as_the_cause(driver: str, mysql_with_tls: tuple[Server, str], quorate: Command, tmp_path: Path) -> None:
    subprocess.run(CERTIFY.split(), cwd=tmp_path, check=True, capture_output=True)
    ran = quorate("locks", "--backend", "env:URL", environment={"URL": f"{mysql_with_tls[0].url('', driver)}?ssl-ca={tmp_path}/server.crt"})

    assert (True, True) == ("certificate verify failed" in ran.err, "its certificate matches" in ran.err), ran.err


@pytest.mark.full
@pytest.mark.parametrize(("driver", "use"), [("pymysql", lock), ("asyncpg", use_ordinary_engine)])
def test_settings_that_cannot_be_copied_are_refused_until_the_url_has_them(driver: str, use: Any, request: Any, tmp_path: Path) -> None:
    server, authority = request.getfixturevalue(f"{kind_of(driver)}_with_tls")
    url, arguments = server.url(asyncio.run(server.new_database()), driver), {"ssl": ssl.create_default_context(cafile=authority)}
    arguments["ssl"].verify_flags &= ~ssl.VERIFY_X509_STRICT
    how = "creator" if driver == "pymysql" else "connect_args"

    with pytest.raises(BadRequest, match="cannot be copied"):
        use(engine_of(url, how, arguments), tmp_path)
    if driver == "pymysql":
        use(engine_of(f"{url}?ssl_ca={authority}", how, arguments), tmp_path)


def cipher_of(url: str) -> str:
    query = "SHOW SESSION STATUS LIKE 'Ssl_cipher'"

    async def ask() -> str:
        engine = make_engine(url)
        try:
            async with engine.connect() as connection:
                return (await connection.exec_driver_sql(query)).one()[1]
        finally:
            await engine.dispose()

    if make_url(url).get_driver_name() in ASYNC:
        return asyncio.run(ask())
    with make_sync_engine(url).connect() as connection:
        connection.detach()
        return connection.exec_driver_sql(query).one()[1]


MYSQL_DRIVERS = ["asyncmy", "aiomysql", "pymysql", *["mysqldb"] * bool(find_spec("MySQLdb"))]


@pytest.mark.full
@pytest.mark.parametrize("driver", MYSQL_DRIVERS)
def test_mariadb_and_mysql_prefer_tls(driver: str, mysql_with_tls: tuple[Server, str], mariadb: Server) -> None:
    url = mysql_with_tls[0].url("", driver)

    assert [True, False, False] == [bool(cipher_of(each)) for each in (url, f"{url}?ssl-mode=DISABLED", mariadb.url("", driver))]


@pytest.mark.full
def test_an_engine_without_tls_is_accepted_although_quorate_uses_it(mysql_with_tls: tuple[Server, str], tmp_path: Path) -> None:
    server = mysql_with_tls[0]
    for use in (lock, transact):
        use(engine_of(server.url(asyncio.run(server.new_database()), "pymysql"), "connect_args", {"ssl_disabled": True}), tmp_path)


@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_only_the_first_connection_abandons_a_handshake(driver: str) -> None:
    """MySQL blocks a host after 100 abandoned handshakes in a row, which retries with a wrong password would otherwise cause."""
    with plain_server("mysql") as server:
        engine = make_engine(url_of(driver, server.port))
        for _ in range(3):
            with suppress(DBAPIError):
                await engine.connect()

    assert 4 == server.connection_count
