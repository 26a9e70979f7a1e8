"""What `Coordinator.database` accepts, and how it refuses the rest, before anything is connected."""

from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from quorate.errors import BadRequest
from quorate.transactions import Coordinator
from quorate.transactions.application.sql.connections import Connections


@pytest.mark.parametrize(
    ("url", "driver"),
    [
        ("postgres://ada:secret@host/bank?sslmode=require&keepalives=1", "asyncpg"),
        ("postgres://ada:secret@host:6543/bank?sslmode=require&supa=base-pooler.x&pgbouncer=true&connection_limit=1\n", "asyncpg"),
        ("postgresql://ada:secret@host/bank?sslmode=require&channel_binding=require", "psycopg"),
        ("postgresql://ada@host/bank?sslmode=verify-full&sslrootcert=system&password=secret", "psycopg"),
        ("postgresql://ada:secret@one:5433,[::1]/bank?target_session_attrs=read-write", "asyncpg"),
        ("mysql://ada:secret@host/bank?ssl-mode=REQUIRED", "asyncmy"),
        ("mysql2://ada:secret@host/bank?reconnect=true&sslaccept=strict", "asyncmy"),
    ],
)
def test_a_providers_url_gets_a_driver_that_honours_it(url: str, driver: str) -> None:
    connections = Connections("bank", url)

    assert driver == connections.engine.dialect.driver
    assert "secret" not in f"{connections} {connections.engine.url}"


@pytest.mark.parametrize(
    ("database", "options", "output"),
    [
        ("sqlite://", {"mode": "AT"}, 'mode must be "xa", "at" or "local", got \'AT\''),
        (create_engine("sqlite://"), {}, "a synchronous Engine cannot be used.*create_async_engine"),
        (None, {}, "must be given as a URL, an AsyncEngine or an async_sessionmaker, got NoneType"),
        (async_sessionmaker(), {}, "not bound to an engine"),
        (sessionmaker(create_engine("sqlite://")), {}, "must be an async_sessionmaker"),
        ("sqlite://", {"sessionmaker": Session}, "must be an async_sessionmaker"),
        ("postgresql://ada:secret@host:port/bank", {}, "cannot be parsed"),
        ("postgresql://host/bank?sslmode=required", {}, "sslmode must be one of"),
        ("postgresql://host/bank?schema=shop", {}, "unknown parameter 'schema'"),
        ("postgresql://host/bank?connect_timeout=soon", {}, "invalid parameter"),
        ("postgresql+asyncpg://host/bank?channel_binding=require", {}, r"postgresql\+psycopg://"),
        ("mysql://host/bank?ssl-mode=always", {}, "ssl-mode must be one of"),
        ("mysql://host/bank?ssl-mode=VERIFY_CA&ssl-ca=/no/such.pem", {}, "cannot be loaded .*/no/such.pem"),
    ],
)
def test_a_declaration_that_cannot_work_says_why(database: Any, options: dict[str, Any], output: str) -> None:
    with pytest.raises(BadRequest, match=output) as refusal:
        Coordinator().database("bank", database, **{"mode": "local", **options})

    assert "secret" not in str(refusal.value)
