"""PgBouncer in transaction mode, in front of a PostgreSQL server."""

import os
import shutil
import socket
import uuid
from collections.abc import Iterator

import pytest

from quorate.testkit.databases.lock_servers import PlainServer
from tests.support.databases import Server, running


def pgbouncer_for(postgresql: Server, settings: str = "server_login_retry = 1") -> type[Server]:
    """The default `settings` are those that the manual advises."""

    class PgBouncer(PlainServer):
        kind = package = binary = "pgbouncer"

        @classmethod
        def program(cls, name: str) -> str | None:
            return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin")

        def _command(self) -> list[str]:
            (self.folder / "users.txt").write_text('"admin" "secret"\n')
            (self.folder / "pgbouncer.ini").write_text(
                f"[databases]\n* = host=127.0.0.1 port={postgresql.port}\n"
                f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
                "auth_type = trust\nauth_file = users.txt\npool_mode = transaction\nserver_round_robin = 1\n"
                f"pidfile = pid\n{settings}\n"
            )
            return [str(self.program(self.binary)), "pgbouncer.ini"]

        def _is_ready(self) -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

    return PgBouncer


@pytest.fixture(scope="module")
def pgbouncer(postgresql: Server) -> Iterator[Server]:
    with running(pgbouncer_for(postgresql), uuid.uuid4().hex) as server:
        yield server
