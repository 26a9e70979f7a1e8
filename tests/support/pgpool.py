"""Pgpool-II with its default routing, in front of a PostgreSQL primary and a standby that applies changes late.

Pgpool-II sends writes to the primary. It chooses a server for the plain reads of each connection at random, by weight. Here the standby has
all the weight, so a read that may go to the standby always does.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.databases import PostgreSQL, Server, as_administrator, running
from tests.support.ports import reserved_port
from tests.support.replication import PostgreSQLPair, configure, replica_of

DELAY = "1h"
"""How late the standby applies a commit. No test lasts that long, so a read from the standby is always stale."""


@dataclass
class SplitReads:
    """`proxy.url(database, driver)` leads through Pgpool-II. Set up with `primary`, and then call `catch_up`."""

    primary: Server
    standby: Server
    proxy: Server

    async def catch_up(self) -> None:
        """Lets the standby apply what has been committed so far, and nothing that is committed later."""
        await configure(self.standby, "recovery_min_apply_delay", "0")
        await PostgreSQLPair(self.primary, self.standby).catch_up()
        await configure(self.standby, "recovery_min_apply_delay", DELAY)

    async def new_database(self) -> str:
        """Creates a database. Pgpool-II logs in to both servers, so the standby must know a database or a user before it is used."""
        name = await self.primary.new_database()
        await self.catch_up()
        return name

    async def drop_database(self, name: str) -> None:
        """Also closes the connections that Pgpool-II keeps to the database."""
        await as_administrator(self.primary, f"DROP DATABASE {name} WITH (FORCE)")


def pgpool_for(primary: Server, standby: Server) -> type[Server]:
    class Pgpool(PostgreSQL):
        kind = binary = "pgpool"
        package = "pgpool2"
        killed_by = signal.SIGINT  # SIGKILL would leave its children and shared memory behind.

        @classmethod
        def program(cls, name: str) -> str | None:
            return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin")

        def _create(self) -> list[str]:
            return ["touch", "pcp.conf"]

        def _command(self) -> list[str]:
            settings = {
                "backend_clustering_mode": "streaming_replication",
                "listen_addresses": "127.0.0.1",
                "port": self.port,
                "pcp_listen_addresses": "127.0.0.1",
                "pcp_port": reserved_port(),
                **dict.fromkeys(("socket_dir", "pcp_socket_dir", "logdir"), str(self.folder)),
                "pid_file_name": str(self._pid_file()),
                "pool_passwd": "",
                "sr_check_user": "admin",
            }
            for index, server in enumerate([primary, standby]):
                settings |= {f"backend_hostname{index}": "127.0.0.1", f"backend_port{index}": server.port, f"backend_weight{index}": index}
            (self.folder / "pgpool.conf").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
            return [str(self.program(self.binary)), "-n", "-f", f"{self.folder}/pgpool.conf", "-F", f"{self.folder}/pcp.conf"]

        def _is_ready(self) -> bool:
            probe = [str(PostgreSQL.program("psql")), "-X", "-c", "SELECT 1", f"postgresql://admin@127.0.0.1:{self.port}/postgres"]
            return subprocess.run(probe, capture_output=True, timeout=60).returncode == 0

        def _pid_file(self) -> Path:
            return self.folder / "pid"

    return Pgpool


@contextmanager
def split_reads() -> Iterator[SplitReads]:
    with (
        running(PostgreSQL, uuid4().hex) as primary,
        running(replica_of(primary), uuid4().hex) as standby,
        running(pgpool_for(primary, standby), uuid4().hex) as proxy,
    ):
        yield SplitReads(primary, standby, proxy)


@pytest.fixture(scope="module")
def pgpool() -> Iterator[SplitReads]:
    with split_reads() as servers:
        yield servers
