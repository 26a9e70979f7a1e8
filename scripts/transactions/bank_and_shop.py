"""The setup of the transaction demos: a private PostgreSQL server with two databases, a three-node cluster, and a naive coordinator.

Each database has an `account` table with one row and a balance of 1,000. A demo can hold back the vote of the `shop` database, in order
to inject a fault after `bank` has voted and before `shop` has.
"""

import asyncio
import math
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import asyncpg

from quorate.cluster.local import LocalCluster
from quorate.testkit import demo
from quorate.testkit.databases.servers import PostgreSQL, Server, running

BALANCE = 1_000
VOTE_LOCK = 1
"""The advisory lock that the `shop` database waits for before it prepares or commits an update."""
TABLE = f"""
    CREATE TABLE account(id INT PRIMARY KEY, balance INT NOT NULL CHECK (balance >= 0), held INT NOT NULL DEFAULT 0 CHECK (held >= 0));
    INSERT INTO account VALUES (1, {BALANCE})
"""
SLOW_VOTE = f"""
    CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_lock_shared({VOTE_LOCK}); PERFORM pg_advisory_unlock_shared({VOTE_LOCK}); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow_vote AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()
"""
"""A deferred trigger that runs during PREPARE TRANSACTION or COMMIT."""
HELD_VOTES = f"pg_locks WHERE locktype = 'advisory' AND objid = {VOTE_LOCK} AND NOT granted"
UPDATE = "UPDATE account SET balance = balance + {} WHERE id = 1"


class State(NamedTuple):
    """What another connection sees in the two databases."""

    bank: int
    shop: int
    prepared_count: int
    """The number of prepared transactions in `bank`."""
    row: str
    """The state of the account row in `bank`: "locked" or "free"."""

    @property
    def total(self) -> int:
        return self.bank + self.shop

    @property
    def balances(self) -> tuple[str, str]:
        return f"{self.bank:,}", f"{self.shop:,}"


class Wait(NamedTuple):
    """How long another customer waited for the row. `seconds` is infinite if the customer gave up."""

    seconds: float
    timeout_s: float

    def __str__(self) -> str:
        return f"{self.seconds:.2f} s" if self.has_ended else f"longer than {self.timeout_s:g} s"

    @property
    def has_ended(self) -> bool:
        return math.isfinite(self.seconds)


async def naive_payment(bank: str, shop: str, cents: int, *, service: Callable[[], Awaitable[None]] | None = None) -> None:
    """Runs two-phase commit without a log: prepares both branches and then commits both. It calls `service` before preparing."""
    branches = {uuid.uuid4().hex: await asyncpg.connect(address) for address in (bank, shop)}
    for connection, change in zip(branches.values(), (-cents, cents)):
        await connection.execute(f"BEGIN; {UPDATE.format(change)}")
    if service is not None:
        await service()
    await asyncio.gather(*(connection.execute(f"PREPARE TRANSACTION '{name}'") for name, connection in branches.items()))
    commits = [asyncio.create_task(connection.execute(f"COMMIT PREPARED '{name}'")) for name, connection in branches.items()]
    await asyncio.wait(commits)  # A failure is reported only after the other branch has committed.
    await asyncio.gather(*commits)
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

    async def _until_count(self, rows: str, count: int, what: str) -> None:
        async def is_reached() -> bool:
            return await self.query(f"SELECT count(*) FROM {rows}") == count

        await demo.until(is_reached, what)

    async def has_voted(self, database: str) -> None:
        """Waits until a transaction is prepared in the database."""
        await self._until_count(f"pg_prepared_xacts WHERE database = '{database}'", 1, f"the vote of {database}")

    async def has_finished(self) -> None:
        """Waits until no transaction is prepared in either database."""
        await self._until_count("pg_prepared_xacts", 0, "the end of the prepared transactions")

    @asynccontextmanager
    async def holding_shop(self) -> AsyncIterator[None]:
        """Keeps `shop` from preparing or committing an update until the block ends."""
        connection = await asyncpg.connect(self.shop)
        try:
            await connection.execute(f"SELECT pg_advisory_lock({VOTE_LOCK})")
            yield
        finally:
            await connection.close()

    async def shop_is_held(self) -> None:
        """Waits until `holding_shop` is blocking a transaction."""
        await self._until_count(HELD_VOTES, 1, "shop to prepare or commit")

    async def fail_shop(self) -> None:
        """Makes the PREPARE TRANSACTION or COMMIT that `holding_shop` blocks fail."""
        await self.shop_is_held()
        await self.execute(f"SELECT pg_cancel_backend(pid) FROM {HELD_VOTES}")
        await self._until_count(HELD_VOTES, 0, "shop to fail")

    async def cut_off(self, database: str) -> None:
        """Makes the database refuse new connections, and terminates its existing ones."""
        end = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{database}'"
        await self.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false", end)

    async def restore(self, database: str) -> None:
        await self.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")

    async def balances(self) -> tuple[int, int]:
        return await self.query("SELECT balance FROM account", "bank"), await self.query("SELECT balance FROM account", "shop")

    async def row_state(self) -> str:
        """Returns "locked" if a transaction holds the database's lock on the account row in `bank`, and otherwise "free"."""
        return "free" if await self.query("SELECT count(*) FROM (SELECT FROM account FOR UPDATE SKIP LOCKED) free", "bank") else "locked"

    async def state(self) -> State:
        return State(*await self.balances(), await self.prepared_count("bank"), await self.row_state())

    async def wait_for_row(self, timeout_s: float) -> Wait:
        """Updates the account row in `bank` from a separate connection, as another customer would."""
        connection = await asyncpg.connect(self.bank)
        began_s = time.perf_counter()
        try:
            await connection.execute(f"SET lock_timeout = '{timeout_s:g}s'; {UPDATE.format(0)}")
            return Wait(time.perf_counter() - began_s, timeout_s)
        except asyncpg.LockNotAvailableError:
            return Wait(math.inf, timeout_s)
        finally:
            await connection.close()


def run(about: str | None, program: Callable[..., Awaitable[None]], **defaults: float) -> None:
    """Sets up the databases and the cluster, and runs `program`.

    Each keyword argument is the default of an option, such as --seconds. `program` receives a `BankAndShop` and the options' values.
    """
    options = demo.argument_parser(about, **{name: float(value) for name, value in defaults.items()}).parse_args()

    async def main() -> None:
        with (
            demo.temporary_cluster(settings={"groups": {"bank": {}, "shop": {}}}) as cluster,
            running(PostgreSQL, is_synced=True) as server,
        ):
            setup = BankAndShop(server, cluster)
            await setup.create()
            await program(setup, **vars(options))

    demo.run(main())
