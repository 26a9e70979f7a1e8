"""Measures the lock backends side by side, and beside PostgreSQL's advisory locks. The script takes about four minutes.

Each server is private, listens on the loopback interface, and syncs each commit to disk. Advisory locks write nothing.

  uncontended  One task acquires and releases a lock. A second run, through a relay, counts the round trips.
  handover     The time from the start of a release until the other of two processes holds the lock.
  crowd        The tasks of one process pass a lock on as fast as they can, over up to 50 connections.
  idle         The load of the largest crowd while the lock does not move.

A statement is a SQL statement, a Redis command (also inside a script) or a ZooKeeper request. On MariaDB, one round trip carries several.
An advisory lock occupies its connection, so the other waiters of that connection wait in the process.

    python scripts/primitives/lock_speed.py --parts handover --backends psycopg advisory
"""

import argparse
import asyncio
import logging
import multiprocessing
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic, process_time
from typing import NamedTuple

import psycopg
from locks import connected
from redis.asyncio import Redis
from sqlalchemy import make_url

from quorate import Lock, QuorateError, SqlBackend, connect
from quorate.primitives.backends.keys.backend import backend_of
from quorate.sql_engines import make_engine
from quorate.testkit import demo
from quorate.testkit.databases.lock_servers import RedisServer, ZooKeeperServer
from quorate.testkit.databases.servers import MariaDB, PostgreSQL, Server, running

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from scripts.benchmarks.processes import BenchError, cpu_seconds
from tests.support.pgbouncer import pgbouncer_for
from tests.support.relay import relay

BACKENDS = {
    "quorate": "Quorate, 3 nodes",
    "redis": "Redis",
    "zookeeper": "ZooKeeper, 1 server",
    "psycopg": "PostgreSQL, psycopg",
    "asyncpg": "PostgreSQL, asyncpg",
    "pgbouncer": "PgBouncer, psycopg",
    "mariadb": "MariaDB, asyncmy",
    "sqlite": "SQLite",
    "advisory": "Advisory locks, psycopg",
}
HEADINGS = {
    "uncontended": ["acquire and release: median ms", "p99 ms", "round trips"],
    "handover": ["held for", "median ms", "p99 ms", "samples"],
    "crowd": ["waiters", "handovers/s", "per handover: statements", "server CPU ms", "client CPU ms"],
    "idle": ["waiters", "per second: statements", "server CPU ms", "client CPU ms"],
}
TTL_S = 10.0
CONNECTIONS_MAX = 50
COUNTED_CYCLE_COUNT = 50
SHORT_HOLD_S, LONG_HOLD_S = 0.005, 1.0
LONG_HOLD_COUNT = 20
"""The number of locks that are held for about a second at the same time. A single lock would yield too few samples."""
UNCONTENDED_S, SHORT_HOLDS_S, LONG_HOLDS_S, CROWD_S = 0.7, 1.5, 4.0, 1.5
SETTLE_S, IDLE_S = 3.0, TTL_S / 3
"""Waiters poll more often at first. The measurement then covers one round of renewals."""

Locks = Callable[[str], AbstractAsyncContextManager[object]]
"""A function that returns the lock with a name, on one connection."""


class SyncedZooKeeper(ZooKeeperServer):
    def _command(self) -> list[str]:
        return [word for word in super()._command() if "forceSync" not in word and "TieredStopAtLevel" not in word]


class CountingPostgreSQL(PostgreSQL):
    def _command(self) -> list[str]:
        return [*super()._command(), "--shared_preload_libraries=pg_stat_statements"]


class Site(NamedTuple):
    """A running backend."""

    kind: str
    address: str
    port: int = 0
    """The port in `address`, or 0 for SQLite."""
    pids: Sequence[int] = ()
    count_statements: Callable[[], Awaitable[int]] | None = None


class Load(NamedTuple):
    seconds: float
    statement_count: int | None
    server_s: float | None
    client_s: float


class Hold(NamedTuple):
    name: str
    acquired_s: float
    released_s: float
    process: int


@asynccontextmanager
async def started(kind: str) -> AsyncIterator[Site]:
    with ExitStack() as stack:

        def start(server: type[Server]) -> Server:
            return stack.enter_context(running(server, is_synced=True))

        if kind == "quorate":
            cluster = stack.enter_context(demo.temporary_cluster())
            async with connect(cluster.endpoints) as client:
                leader = (await client.status()).node
            address = dict(zip(cluster.names, cluster.endpoints.split(",")))[leader]
            yield Site(kind, address, int(address.rpartition(":")[2]), [cluster.pid(name) for name in cluster.names])
        elif kind == "sqlite":
            yield Site(kind, f"sqlite:///{stack.enter_context(TemporaryDirectory(prefix='quorate-'))}/locks.db")
        elif kind in ("redis", "zookeeper"):
            server = start(RedisServer if kind == "redis" else SyncedZooKeeper)
            yield Site(kind, server.url(), server.port, [server._pid()], partial(count_commands, server))
        else:
            server = start(MariaDB if kind == "mariadb" else CountingPostgreSQL)
            front = start(pgbouncer_for(server)) if kind == "pgbouncer" else server
            database = await server.new_database()
            if kind != "mariadb":
                await server.execute("CREATE EXTENSION pg_stat_statements")
            url = make_url(server.url(database, {"mariadb": "asyncmy", "asyncpg": "asyncpg"}.get(kind, "psycopg"))).set(port=front.port)
            async with statement_counter(server) as count:
                yield Site(kind, url.render_as_string(hide_password=False), front.port, list({server._pid(), front._pid()}), count)


async def count_commands(server: Server) -> int:
    if server.kind == "redis":
        async with Redis(host="127.0.0.1", port=server.port) as redis:
            return (await redis.info("stats"))["total_commands_processed"]
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"srvr")
    lines = (await reader.read()).decode().splitlines()
    writer.close()
    return int(dict(line.split(": ", 1) for line in lines)["Received"])


@asynccontextmanager
async def statement_counter(server: Server) -> AsyncIterator[Callable[[], Awaitable[int]]]:
    query = "SELECT 0, coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query NOT LIKE '%%pg_stat_statements%%'"
    engine = make_engine(server.url("", "asyncmy" if server.kind == "mariadb" else "psycopg"), isolation_level="AUTOCOMMIT")
    async with engine.connect() as connection:

        async def count() -> int:
            return int(
                (await connection.exec_driver_sql("SHOW GLOBAL STATUS LIKE 'Questions'" if server.kind == "mariadb" else query)).one()[1]
            )

        yield count
    await engine.dispose()


@asynccontextmanager
async def opened(kind: str, address: str) -> AsyncIterator[Locks]:
    """Opens a connection that nothing else shares."""
    if kind == "advisory":
        async with await psycopg.AsyncConnection.connect(address.replace("+psycopg", ""), autocommit=True) as connection:
            yield partial(advisory_lock, connection, asyncio.Lock())
        return
    if kind == "quorate":
        backend = connect(address, only_given=True)
    else:  # Backends with the same URL would share their connection.
        backend = connected(kind, address) if kind in ("redis", "zookeeper") else SqlBackend(make_engine(address))
    async with backend as on:
        yield partial(Lock, on=on, ttl=TTL_S)


@asynccontextmanager
async def advisory_lock(connection: psycopg.AsyncConnection, turn: asyncio.Lock, name: str) -> AsyncIterator[None]:
    async with turn:
        await connection.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
        try:
            yield
        finally:
            await connection.execute("SELECT pg_advisory_unlock(hashtext(%s))", [name])


async def cycle(locks: Locks, name: str) -> float:
    began = monotonic()
    async with locks(name):
        pass
    return monotonic() - began


def percentiles_ms(seconds: Sequence[float]) -> list[str]:
    if not seconds:
        return ["-", "-"]
    return [f"{1000 * value:.2f}" for value in (median(seconds), sorted(seconds)[len(seconds) * 99 // 100])]


async def uncontended(site: Site, scale: float) -> list[str]:
    async with opened(site.kind, site.address) as locks:
        for _ in range(10):
            await cycle(locks, "alone")
        durations, end = [], monotonic() + UNCONTENDED_S * scale
        while monotonic() < end:
            durations.append(await cycle(locks, "alone"))
    if not site.port:
        return [*percentiles_ms(durations), "-"]
    async with relay(site.port) as through, opened(site.kind, site.address.replace(f":{site.port}", f":{through.port}")) as locks:
        for _ in range(10):
            await cycle(locks, "alone")
        before = through.request_count
        for _ in range(COUNTED_CYCLE_COUNT):
            await cycle(locks, "alone")
        return [*percentiles_ms(durations), f"{(through.request_count - before) / COUNTED_CYCLE_COUNT:.1f}"]


def take_turns(kind: str, address: str, process: int, lock_count: int, hold_s: float, seconds: float) -> list[Hold]:
    """Runs one of the two processes that hand locks over to each other."""
    holds, rng = [], Random(process)

    async def repeat(locks: Locks, name: str, end: float) -> None:
        await asyncio.sleep(rng.uniform(0, hold_s))
        while monotonic() < end:
            async with locks(name):
                acquired = monotonic()
                if acquired < end:
                    await asyncio.sleep(hold_s * rng.uniform(0.8, 1.2))  # A fixed time could coincide with a polling interval.
                holds.append(Hold(name, acquired, monotonic(), process))

    async def run() -> None:
        async with AsyncExitStack() as stack:
            connections = [await stack.enter_async_context(opened(kind, address)) for _ in range(lock_count if kind == "advisory" else 1)]
            await cycle(connections[0], f"warm-up/{process}")
            end = monotonic() + seconds
            await asyncio.gather(*(repeat(connections[index % len(connections)], f"turns/{index}", end) for index in range(lock_count)))

    logging.disable(logging.WARNING)
    asyncio.run(run())
    return holds


async def handover(site: Site, processes: Executor, lock_count: int, hold_s: float, seconds: float) -> list[str]:
    run = partial(asyncio.get_running_loop().run_in_executor, processes, take_turns, site.kind, site.address)
    first, second = await asyncio.gather(*(run(process, lock_count, hold_s, seconds) for process in range(2)))
    pairs = [(old, new) for old, new in pairwise(sorted(first + second)) if old.name == new.name and old.process != new.process]
    delays = [new.acquired_s - old.released_s for old, new in pairs]
    assert min(delays, default=0) >= 0, "two processes held the same lock"
    return [f"{1000 * hold_s:,.0f} ms", *percentiles_ms(delays), str(len(delays))]


def server_seconds(site: Site) -> dict[int, float]:
    """Returns the CPU time of the servers and their child processes, by process ID."""
    seconds = {}
    for parent in site.pids:
        for pid in parent, *map(int, Path(f"/proc/{parent}/task/{parent}/children").read_text().split()):
            with suppress(BenchError, OSError):  # The process has exited.
                seconds[pid] = cpu_seconds(pid)
    return seconds


async def measure(site: Site, seconds: float) -> Load:
    statement_count = site.count_statements and await site.count_statements()
    began, servers, client_s = monotonic(), server_seconds(site), process_time()
    await asyncio.sleep(seconds)
    return Load(
        seconds=monotonic() - began,
        client_s=process_time() - client_s,
        server_s=sum(used - servers.get(pid, 0) for pid, used in server_seconds(site).items()) if site.pids else None,
        statement_count=site.count_statements and await site.count_statements() - statement_count,
    )


def divided(load: Load, by: float) -> list[str]:
    values = load.statement_count, load.server_s and 1000 * load.server_s, 1000 * load.client_s
    return ["-" if value is None or not by else f"{value / by:,.2f}" for value in values]


async def crowd(site: Site, waiter_count: int, parts: Sequence[str], scale: float) -> dict[str, list[str]]:
    name, rows = f"crowd/{waiter_count}", {}
    handover_count, is_over = 0, False

    async def repeat(locks: Locks) -> None:
        nonlocal handover_count
        while not is_over:
            await cycle(locks, name)
            handover_count += 1

    async with AsyncExitStack() as stack:
        own, *others = [
            await stack.enter_async_context(opened(site.kind, site.address)) for _ in range(1 + min(waiter_count, CONNECTIONS_MAX))
        ]
        for locks in others:
            await cycle(locks, "warm-up")
        async with own(name):
            tasks = [asyncio.create_task(repeat(others[index % len(others)])) for index in range(waiter_count)]
            if site.kind != "advisory":
                backend = backend_of(own.keywords["on"])

                async def all_are_queued() -> bool:
                    return len(await backend.contenders("lock", name)) > waiter_count or any(task.done() for task in tasks)

                await demo.until(all_are_queued, f"{waiter_count} waiters to join the queue")
            if "idle" in parts:
                await asyncio.sleep(SETTLE_S * scale)
                load = await measure(site, IDLE_S * scale)
                rows["idle"] = [f"{waiter_count:,}", *divided(load, load.seconds)]
        if "crowd" in parts:
            load = await measure(site, CROWD_S * scale)
            rows["crowd"] = [f"{waiter_count:,}", f"{handover_count / load.seconds:,.0f}", *divided(load, handover_count)]
        is_over = True
        for task in tasks if site.kind != "advisory" else ():  # Serving them all would take longer than the measurement.
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome
    return rows


async def rows_of(site: Site, processes: Executor, options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    if "uncontended" in options.parts:
        yield "uncontended", await uncontended(site, options.scale)
    if "handover" in options.parts:
        yield "handover", await handover(site, processes, 1, SHORT_HOLD_S, SHORT_HOLDS_S * options.scale)
        yield "handover", await handover(site, processes, LONG_HOLD_COUNT, LONG_HOLD_S, LONG_HOLDS_S * options.scale)
    for count in options.waiters:
        if parts := [part for part in options.parts if part == "crowd" or (part == "idle" and count == max(options.waiters))]:
            for part, row in (await crowd(site, count, parts, options.scale)).items():
                yield part, row


async def main(options: argparse.Namespace) -> None:
    logging.disable(logging.WARNING)
    tables = {part: [[part.capitalize(), *HEADINGS[part]]] for part in options.parts}
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as processes:
        for _ in range(2):  # Both processes start now, so that neither is late for its first measurement.
            processes.submit(percentiles_ms, [])
        for kind in options.backends:
            began = monotonic()
            try:
                async with started(kind) as site:
                    async for part, row in rows_of(site, processes, options):
                        tables[part].append([BACKENDS[kind], *row])
            except QuorateError as error:  # The other backends can still be measured.
                print(f"{BACKENDS[kind]}: incomplete: {error.message}", file=sys.stderr)
            else:
                print(f"{BACKENDS[kind]}: measured in {monotonic() - began:.0f} s", file=sys.stderr)
    for rows in tables.values():
        print()
        demo.table(*rows)


if __name__ == "__main__":
    parser = demo.argument_parser(__doc__)
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=list(BACKENDS), help="default: all")
    parser.add_argument("--parts", nargs="+", choices=HEADINGS, default=list(HEADINGS), help="default: all")
    parser.add_argument("--waiters", nargs="+", type=int, default=[10, 100, 1000], metavar="COUNT", help="default: 10 100 1000")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the duration of each measurement; default: 1")
    demo.run(main(parser.parse_args()))
