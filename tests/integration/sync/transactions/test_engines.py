"""A database can be given as a URL, an Engine or a sessionmaker, and its transactions reach the same data as its engine."""

import asyncio
import json

import pytest
from sqlalchemy import JSON, Engine, NullPool, create_engine, event, inspect, literal, make_url, select, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from quorate import BadRequest
from quorate.sync.transactions import Coordinator
from tests.support.databases import new_user
from tests.support.sync.bank import KINDS, Account, Base, Store, add


@pytest.mark.parametrize(
    ("url", "ordinary", "transactional"),
    [
        ("postgres://app@127.0.0.1/bank?pgbouncer=true&sslmode=require", "postgresql+psycopg", "postgresql+psycopg"),
        ("postgresql+psycopg2://app@127.0.0.1/bank", "postgresql+psycopg2", "postgresql+psycopg"),
        ("postgresql+asyncpg://app@127.0.0.1/bank?ssl=require&statement_cache_size=0", "postgresql+psycopg", "postgresql+asyncpg"),
        ("mysql://app@127.0.0.1/bank?ssl-mode=REQUIRED", "mysql+pymysql", "mysql+asyncmy"),
        ("mariadb+aiomysql://app@127.0.0.1/bank", "mariadb+pymysql", "mariadb+aiomysql"),
        ("sqlite+aiosqlite:///bank.db", "sqlite+pysqlite", "sqlite+aiosqlite"),
    ],
)
def test_a_url_gives_a_synchronous_and_an_asynchronous_engine(url: str, ordinary: str, transactional: str) -> None:
    bank = Coordinator(service="shop").database("bank", url, mode="local")

    assert (ordinary, transactional) == (bank.engine.url.drivername, bank._inner.engine.url.drivername)
    assert ({"sslmode": "require"} if "=require" in url else {}) == bank.engine.url.query


@pytest.mark.parametrize(
    ("url", "maker", "message"),
    [
        ("sqlite://", None, "database bank: an in-memory SQLite database cannot be shared"),
        ("postgresql+pg8000://app@127.0.0.1/bank", None, "postgresql\\+pg8000 is not supported"),
        (7, None, "must be given as a URL, an Engine or a sessionmaker, got int"),
        (sessionmaker(), None, "not bound to an engine"),
        ("sqlite:///bank.db", async_sessionmaker(), "sessionmaker must be a sessionmaker or a subclass of Session"),
    ],
)
def test_an_unusable_database_is_refused_where_it_is_declared(url: object, maker: object, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        Coordinator(service="shop").database("bank", url, mode="local", sessionmaker=maker)


@pytest.mark.full
@pytest.mark.parametrize("store", [*KINDS, "mysql"], indirect=True)
def test_the_engine_and_the_options_of_a_sessionmaker_are_used(coordinator: Coordinator, store: Store) -> None:
    engine = create_engine(store.engine.url, isolation_level="SERIALIZABLE", json_serializer=lambda _: json.dumps("serialized"))
    bank = coordinator.database("bank", sessionmaker(engine, binds={Base: engine}, info={"tenant": 7}), mode="local")
    with coordinator.begin(), bank.session() as session:
        add(session, 1)
        assert (7, "SERIALIZABLE") == (session.info["tenant"], session.connection().get_isolation_level())
        assert "serialized" == session.scalar(select(literal({}, JSON)))
    with bank.reading_session() as session:
        session.get_one(Account, 0).balance += 10
        session.flush()

    assert (engine, 101) == (bank.engine, store.balances()[0])
    engine.dispose()


@pytest.mark.full
@pytest.mark.parametrize("store", ["postgresql"], indirect=True)
def test_the_first_message_can_be_sent_on_the_last_connection_of_the_pool(coordinator: Coordinator, store: Store) -> None:
    engine = create_engine(store.engine.url, pool_size=1, max_overflow=0, pool_timeout=1)
    outbox = coordinator.database("bank", engine, mode="local").outbox()
    with engine.begin() as connection:
        outbox.send(connection, "orders", 1)

    assert 1 == outbox.status().waiting
    engine.dispose()


def on_connect(engine: Engine, statement: str) -> Engine:
    @event.listens_for(engine, "connect")
    def configure(connection, _) -> None:
        connection.cursor().execute(statement)
        connection.commit()

    return engine


@pytest.mark.full
@pytest.mark.parametrize(
    ("store", "setting"),
    [("postgresql", "search_path"), ("postgresql", "role"), ("postgresql", "database"), ("mariadb", "database"), ("mariadb", "time_zone")],
    indirect=["store"],
)
def test_an_engine_whose_connections_lead_elsewhere_is_refused(coordinator: Coordinator, store: Store, setting: str, request) -> None:
    server, url = request.getfixturevalue(store.kind), store.engine.url
    if setting == "search_path":
        engine = create_engine(url, connect_args={"options": "-c search_path=tenant"})
    elif setting == "database":
        engine = create_engine(
            url, connect_args={"dbname" if store.kind == "postgresql" else "database": asyncio.run(server.new_database())}
        )
    else:
        statement = f"SET ROLE {asyncio.run(new_user(server))}" if setting == "role" else "SET time_zone = '+05:00'"
        engine = on_connect(create_engine(url), statement)
    outbox = coordinator.database("bank", engine, mode="xa").outbox()

    with pytest.raises(BadRequest, match=f"differ: {setting} is .*Move these settings into the URL"):
        coordinator.start()
    with engine.connect() as connection, pytest.raises(BadRequest, match=f"differ: {setting} is"):
        outbox.send(connection, "orders", 1)
    assert not [name for name in inspect(store.engine).get_table_names() if name.startswith("quorate")]
    engine.dispose()


@pytest.mark.full
@pytest.mark.parametrize("store", ["postgresql"], indirect=True)
@pytest.mark.parametrize("name", ["begin", "checkout", "engine_connect"])
def test_an_engine_that_can_select_a_tenant_for_each_transaction_is_refused(coordinator: Coordinator, store: Store, name: str) -> None:
    engine = create_engine(store.engine.url)

    @event.listens_for(engine, name)
    def select_tenant(*_: object) -> None: ...

    coordinator.database("bank", engine, mode="xa")
    with pytest.raises(BadRequest, match=f'listeners of its Engine: select_tenant for "{name}"'):
        coordinator.start()


@pytest.mark.full
@pytest.mark.parametrize("store", ["mariadb"], indirect=True)
def test_a_url_that_requires_tls_is_not_opened_in_plain_text(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", f"{store.url}?ssl-mode=REQUIRED", mode="xa")
    with pytest.raises((ConnectionError, OperationalError), match=r"TLS|SSL"):
        bank.engine.connect()


@pytest.mark.full
def test_an_async_engine_with_the_same_settings_is_the_remedy(coordinator: Coordinator, store: Store, tmp_path) -> None:
    engine = on_connect(create_engine(store.url), "PRAGMA foreign_keys = ON")
    refused = Coordinator(data=tmp_path / "log", service="shop")
    refused.database("bank", engine, mode="local")
    with pytest.raises(BadRequest, match="foreign_keys is 1 and 0"):
        refused.start()

    twin = create_async_engine(make_url(store.url).set(drivername="sqlite+aiosqlite"), poolclass=NullPool)
    on_connect(twin.sync_engine, "PRAGMA foreign_keys = ON")
    bank = coordinator.database("bank", twin, mode="local", sessionmaker=sessionmaker(engine))
    with coordinator.begin(), bank.session() as session:
        assert (engine, 1) == (bank.engine, session.scalar(text("PRAGMA foreign_keys")))
    engine.dispose()
