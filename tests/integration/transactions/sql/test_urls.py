"""The parameters of a URL reach the server, in the library and on the command line."""

from pathlib import Path

import pytest

from quorate.cluster.local.ports import free_ports
from quorate.errors import Unavailable
from quorate.transactions.application.sql.connections import Connections
from tests.support.cli.command import Command, quorate
from tests.support.databases import Server

__all__ = ["quorate"]


async def first_row(url: str, select: str) -> tuple[object, ...]:
    connections = Connections("bank", url)
    try:
        async with connections.control() as connection:
            return tuple((await connection.exec_driver_sql(select)).one())
    finally:
        await connections.close()


@pytest.mark.parametrize("scheme", ["postgres", "postgres+psycopg"])
async def test_libpq_parameters_take_effect(postgresql: Server, tmp_path: Path, scheme: str) -> None:
    hosts = f"127.0.0.1:{free_ports(1, tmp_path)[0]},127.0.0.1:{postgresql.port}"
    parameters = (
        "sslmode=prefer&channel_binding=prefer&gssencmode=disable&connect_timeout=10&keepalives_idle=30&target_session_attrs=read-write"
        "&application_name=my%20shop&options=-c%20work_mem%3D7MB"
    )
    select = "SELECT current_setting('application_name'), current_setting('work_mem')"

    assert ("my shop", "7MB") == await first_row(f"{scheme}://admin:secret@{hosts}/postgres?{parameters}", select)


@pytest.mark.parametrize(
    ("kind", "driver", "parameter"),
    [
        ("postgresql", "asyncpg", "sslmode=require"),
        ("postgresql", "psycopg", "sslmode=require"),
        ("mariadb", "asyncmy", "ssl-mode=REQUIRED"),
        ("mariadb", "aiomysql", "ssl-mode=REQUIRED"),
    ],
)
async def test_required_tls_never_falls_back_to_plain_text(request: pytest.FixtureRequest, kind: str, driver: str, parameter: str) -> None:
    url = request.getfixturevalue(kind).url("", driver)
    with pytest.raises(Unavailable):
        await first_row(f"{url}?{parameter}", "SELECT 1")

    preferred = parameter.replace("require", "prefer").replace("REQUIRED", "PREFERRED")
    assert (1,) == await first_row(f"{url}?{preferred}", "SELECT 1")


def test_a_command_takes_a_providers_url(postgresql: Server, quorate: Command) -> None:
    url = f"postgres://admin@127.0.0.1:{postgresql.port}/postgres?sslmode=disable"

    assert 0 == quorate("transactions", "explain", "SELECT 1", "--database", url).code
    assert "must not contain a password" in quorate("transactions", "explain", "SELECT 1", "--database", f"{url}&password=secret").err


@pytest.mark.parametrize("statement", ["TRUNCATE \x1b[2J", 'DELETE FROM "a\x1b[2J"', "VACUUM '\x1b[2J'"])
def test_explain_prints_no_control_characters(quorate: Command, caplog: pytest.LogCaptureFixture, statement: str) -> None:
    ran = quorate("transactions", "explain", statement, "--database", "sqlite://")

    assert (2, True) == (ran.code, "\\x1b[2J" in ran.err)
    assert "\x1b" not in ran.out + ran.err + "".join(caplog.messages)
