"""The setup of the transaction demos: a private PostgreSQL server with two databases, a three-node cluster, and a naive coordinator.

Each database has an `account` table with one row and a balance of 1,000. Preparing a transaction in the `shop` database is slowed down,
which leaves time to inject a fault after `bank` has voted and before `shop` has.
"""

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable

import asyncpg

from quorate.cluster.local import LocalCluster
from quorate.testkit import demo
from quorate.testkit.databases.servers import PostgreSQL, Server, running

BALANCE = 1_000
VOTE_S = 0.5
"""How long the `shop` database takes to prepare a transaction, and therefore to cast its two-phase commit vote."""
TABLE = f"""
    CREATE TABLE account(id INT PRIMARY KEY, balance INT NOT NULL CHECK (balance >= 0), held INT NOT NULL DEFAULT 0 CHECK (held >= 0));
    INSERT INTO account VALUES (1, {BALANCE})
"""
SLOW_VOTE = f"""
    CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep({VOTE_S}); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow_vote AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()
"""
"""A deferred trigger that slows down PREPARE TRANSACTION."""
UPDATE = "UPDATE account SET balance = balance + {} WHERE id = 1"


async def naive_payment(bank: str, shop: str, cents: int, *, service_s: float = 0) -> None:
    """Runs two-phase commit without a log: prepares both branches and then commits both. It waits `service_s` seconds before preparing."""
    branches = {uuid.uuid4().hex: await asyncpg.connect(address) for address in (bank, shop)}
    for connection, change in zip(branches.values(), (-cents, cents)):
        await connection.execute(f"BEGIN; {UPDATE.format(change)}")
    await asyncio.sleep(service_s)
    await asyncio.gather(*(connection.execute(f"PREPARE TRANSACTION '{name}'") for name, connection in branches.items()))
    await asyncio.gather(*(connection.execute(f"COMMIT PREPARED '{name}'") for name, connection in branches.items()))
    await asyncio.gather(*(connection.close() for connection in branches.values()))


class BankAndShop:
    """The environment of a demo, which consists of two databases and a cluster. The `bank` and `shop` attributes are URLs for asyncpg, and
    the `url` method returns a URL for SQLAlchemy.
    """

    def __init__(self, server: Server, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self._server = server
        self.bank, self.shop = map(self._address, ("bank", "shop"))

    def url(self, database: str) -> str:
        return self._server.url(database, "asyncpg")

    def _address(self, database: str) -> str:
        return self.url(database).replace("+asyncpg", "")

    async def execute(self, *statements: str, database: str = "postgres") -> None:
        """Runs each statement in autocommit mode, outside any global transaction."""
        connection = await asyncpg.connect(self._address(database))
        for statement in statements:
            await connection.execute(statement)
        await connection.close()

    async def query(self, statement: str, database: str = "postgres") -> int:
        connection = await asyncpg.connect(self._address(database))
        answer = await connection.fetchval(statement)
        await connection.close()
        return int(answer)

    async def create(self) -> None:
        await self.execute("CREATE DATABASE bank", "CREATE DATABASE shop")
        await self.execute(TABLE, database="bank")
        await self.execute(TABLE, SLOW_VOTE, database="shop")

    async def reset(self) -> None:
        """Rolls back any prepared transactions, as an operator would, and resets both balances."""
        for name in ("bank", "shop"):
            connection = await asyncpg.connect(self._address(name))
            for row in await connection.fetch("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"):
                await connection.execute(f"ROLLBACK PREPARED '{row['gid']}'")
            await connection.execute(f"UPDATE account SET balance = {BALANCE}")
            await connection.close()

    async def prepared_count(self, database: str) -> int:
        return await self.query(f"SELECT count(*) FROM pg_prepared_xacts WHERE database = '{database}'")

    async def has_voted(self, database: str) -> None:
        """Waits until a transaction is prepared in the database."""
        while not await self.prepared_count(database):  # noqa: ASYNC110  (the event is in a database)
            await asyncio.sleep(0.01)

    async def cut_off(self, database: str) -> None:
        """Makes the database refuse new connections, and terminates its existing ones."""
        end = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{database}'"
        await self.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false", end)

    async def restore(self, database: str) -> None:
        await self.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")

    async def balances(self) -> tuple[int, int]:
        return await self.query("SELECT balance FROM account", "bank"), await self.query("SELECT balance FROM account", "shop")

    async def wait_for_row(self, timeout_s: float) -> str:
        """Updates the account row in `bank` from a separate connection, as another customer would. Returns the time taken, formatted for
        display.
        """
        connection = await asyncpg.connect(self.bank)
        began_s = time.perf_counter()
        try:
            await connection.execute(f"SET lock_timeout = '{timeout_s:g}s'; {UPDATE.format(0)}")
            return f"{time.perf_counter() - began_s:.2f} s"
        except asyncpg.LockNotAvailableError:
            return f"longer than {timeout_s:g} s"
        finally:
            await connection.close()


def run(about: str | None, program: Callable[[BankAndShop, float], Awaitable[None]], *, seconds: float) -> None:
    """Sets up the databases and the cluster, and runs `program`.

    `seconds` is the default value of --seconds, which sets the duration of the script's wait or fault.
    """
    options = demo.argument_parser(about, seconds=float(seconds)).parse_args()

    async def main() -> None:
        with (
            demo.temporary_cluster(settings={"groups": {"bank": {}, "shop": {}}}) as cluster,
            running(PostgreSQL, is_synced=True) as server,
        ):
            setup = BankAndShop(server, cluster)
            await setup.create()
            await program(setup, options.seconds)

    demo.run(main())
