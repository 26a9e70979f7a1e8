"""A primary with a synchronous replica, for tests of failovers and switchovers. A commit waits for the replica without a time limit."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import uuid4

from tests.support.databases import MariaDB, PostgreSQL, Server, as_administrator, running
from tests.support.waiting import until


class Pair(ABC):
    def __init__(self, primary: Server, replica: Server) -> None:
        self.primary = primary
        self.replica = replica

    @abstractmethod
    async def catch_up(self) -> None:
        """Waits until the replica has applied everything."""

    @abstractmethod
    async def disconnect(self) -> None:
        """Stops replication, so that commits wait."""

    @abstractmethod
    async def demote(self) -> None:
        """Makes the primary read-only. Its connections stay open."""

    @abstractmethod
    async def promote(self) -> None:
        """Makes the disconnected replica writable."""


class PostgreSQLPair(Pair):
    async def catch_up(self) -> None:
        [(position,)] = await as_administrator(self.primary, "SELECT pg_current_wal_flush_lsn()::text")
        await until(lambda: as_administrator(self.replica, f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{position}'"))

    async def disconnect(self) -> None:
        await configure(self.replica, "primary_conninfo", "")
        await until(lambda: as_administrator(self.primary, "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_replication)"))

    async def demote(self) -> None:
        await configure(self.primary, "default_transaction_read_only", "on")

    async def promote(self) -> None:
        await as_administrator(self.replica, "SELECT pg_promote()")


async def cancel_waits(primary: Server) -> None:
    """Cancels the statements that wait for a PostgreSQL standby, as an administrator or a driver's timeout does."""
    await as_administrator(primary, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")


async def configure(server: Server, name: str, value: str) -> None:
    await as_administrator(server, f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
    await until(lambda: as_administrator(server, f"SELECT 1 WHERE current_setting('{name}') = '{value}'"))


class MariaDBPair(Pair):
    async def catch_up(self) -> None:
        [(file, position, *_)] = await as_administrator(self.primary, "SHOW MASTER STATUS")
        assert [(None,)] != await as_administrator(self.replica, f"SELECT MASTER_POS_WAIT('{file}', {position})")

    async def disconnect(self) -> None:
        await as_administrator(self.replica, "STOP SLAVE")

    async def demote(self) -> None:
        await as_administrator(self.primary, "SET GLOBAL read_only = 1", "SET GLOBAL rpl_semi_sync_master_enabled = 0")

    async def promote(self) -> None:
        await as_administrator(self.replica, "RESET SLAVE ALL", "SET GLOBAL read_only = 0")


def replica_of(primary: Server) -> type[PostgreSQL]:
    class Replica(PostgreSQL):
        def _create(self) -> list[str]:
            source = ["-h", "127.0.0.1", "-p", str(primary.port), "-U", "admin"]
            return [self.program("pg_basebackup"), "-D", "data", *source, "--write-recovery-conf", "--no-sync", "-c", "fast"]

    return Replica


class _LoggingMariaDB(MariaDB):
    def _folders(self) -> list[str]:
        return [*super()._folders(), "--innodb-log-file-size=8M"]

    def _command(self) -> list[str]:
        return [*super()._command(), f"--server-id={self.port}", "--log-bin=binary", "--rpl-semi-sync-slave-enabled"]


@asynccontextmanager
async def replicated(kind: str) -> AsyncIterator[Pair]:
    """Yields two new servers. `kind` is "postgresql" or "mariadb"."""
    if kind == "postgresql":
        with running(PostgreSQL, uuid4().hex) as primary, running(replica_of(primary), uuid4().hex) as replica:
            await configure(primary, "synchronous_standby_names", "*")
            await until(lambda: as_administrator(primary, "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"))
            yield PostgreSQLPair(primary, replica)
        return
    with running(_LoggingMariaDB, uuid4().hex) as primary, running(_LoggingMariaDB, uuid4().hex) as replica:
        await as_administrator(primary, "SET GLOBAL rpl_semi_sync_master_timeout = 3600000, GLOBAL rpl_semi_sync_master_enabled = 1")
        await as_administrator(primary, "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC")
        source = f"master_host = '127.0.0.1', master_port = {primary.port}, master_user = 'admin', master_password = 'secret'"
        await as_administrator(replica, "SET GLOBAL read_only = 1", f"CHANGE MASTER TO {source}", "START SLAVE")
        yield MariaDBPair(primary, replica)
