"""scripts/bench --transactions: distributed transactions on two real PostgreSQL databases, and what their coordinator costs.

In each round every system takes its turn with the same work, one UPDATE by key in each of two databases:

    quorate    two branches by XA, decided by a cluster of three
    memory     the same branches, decided by a coordinator in memory: the most that the databases can do
    one-put    the same branches plus one plain put: the least that a replicated decision can cost, and the baseline for XA
    local      two unrelated local commits, side by side: what is paid for atomicity
    keys       one key in each of two groups of the cluster, no database
    decisions  the cluster alone: transactions registered and decided, no database
    puts       plain writes to the same cluster

and with that UPDATE in one database:

    update     in a local transaction
    images     with its row read before and after it, as three statements; no undo record, no global lock
    at         in the AT mode: images, undo record, global lock and decision
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median

import uvloop
from rich.console import Console
from rich.table import Table
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from benchmarks.cluster import MEMBERS, Row
from benchmarks.options import Options
from benchmarks.processes import BenchError, Children
from benchmarks.quorate_cluster import Quorate
from quorate import QuorateError, connect
from quorate.cluster.client import Client
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.testkit.databases import servers
from quorate.transactions import Coordinator, Database, Outcome, RolledBack
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.records import GROUP, Branch, BranchState, Mode
from quorate.transactions.sql.dialect import CONNECTIONS_MAX

ACCOUNTS = 10_000
"""So many that two transactions hardly ever want the same row."""
UPDATE = text("UPDATE account SET balance = balance + :by WHERE id = :id")
IMAGE = text("SELECT id, balance FROM account WHERE id = :id FOR UPDATE")
SYSTEMS = "quorate", "memory", "one-put", "local", "keys", "decisions", "puts", "update", "images", "at"
TARGETS = (
    ("quorate", "one-put", 16, 0.9),
    ("quorate", "one-put", 64, 0.9),
    ("decisions", "puts", 64, 1 / 3),
    ("keys", "puts", 64, 0.1),
)
"""Each target: a system, its baseline, the number of transactions in flight, and the minimum ratio of their rates."""
GROUPS = "one", "two"
FAILOVER_IN_FLIGHT = 16
KILL_AFTER_S, AFTER_KILL_S = 2.0, 5.0
RESTART_WITHIN_S = 60.0
RETRY_S = 0.01
"""After a transaction that was rolled back."""


class MemoryLog(CoordinatorLog):
    """A coordinator whose decisions cost nothing, and do not last."""

    async def begin(self, gid: str, branches: Sequence[Branch], *, phases: int, lasts: float) -> None: ...

    async def decide(self, gid: str, *, commit: bool, timeout: float, **more: object) -> tuple[Outcome, str]:
        return (Outcome.COMMITTED if commit else Outcome.ROLLED_BACK), ""

    def finished(self, gid: str, branch: str, state: BranchState, note: str = "") -> None: ...


class OnePutLog(MemoryLog):
    """A coordinator log that skips registration and waits for one plain put before each decision."""

    async def decide(self, gid: str, *, commit: bool, timeout: float, **more: object) -> tuple[Outcome, str]:
        await self._client.group(DEFAULT_GROUP).put("bench/decision", gid)
        return await super().decide(gid, commit=commit, timeout=timeout)


class MemoryCoordinator(Coordinator):
    """A coordinator that uses a log in memory instead of the replicated one."""

    memory: MemoryLog | None = None

    def _opened(self) -> CoordinatorLog:
        log = super()._opened()
        if self.memory is None:
            self.memory = self._make_log()
            self.memory.id, self.memory._ahead_ms = log.id, log._ahead_ms
        return self.memory

    def __init__(self, client: Client, log: type[MemoryLog]) -> None:
        super().__init__(client)
        self._make_log = partial(log, client)


class Load:
    """What each system does once."""

    def __init__(self, client: Client, urls: Sequence[str]) -> None:
        self._client = client
        self._tx = Coordinator(client)
        self._memory_tx, self._one_put_tx = MemoryCoordinator(client, MemoryLog), MemoryCoordinator(client, OnePutLog)
        self._databases = [self._tx.database(f"db{number}", url, mode="xa") for number, url in enumerate(urls)]
        self._automatic = self._tx.database("automatic", urls[0], mode="at")
        self._plain = create_async_engine(urls[0], pool_size=CONNECTIONS_MAX, max_overflow=0)
        """Without the listeners that a Coordinator puts on an engine."""
        self._added = 0
        """To all balances together, by the systems that change one row."""
        self._groups = [self._tx.keys(group) for group in GROUPS]
        self._rng = Random(7)
        self.works: dict[str, Callable[[], Awaitable[object]]] = {
            "quorate": self.quorate,
            "memory": self._decided_by(self._memory_tx),
            "one-put": self._decided_by(self._one_put_tx),
            "local": self._local,
            "keys": self._keys,
            "decisions": self._decisions,
            "puts": self._put,
            "update": self._update,
            "images": self._images,
            "at": self._at,
        }

    async def open(self, running: AsyncExitStack) -> None:
        for database in self._databases:
            async with database.engine.begin() as connection:
                await connection.execute(text("CREATE TABLE account(id INT PRIMARY KEY, balance BIGINT NOT NULL)"))
                await connection.execute(text(f"INSERT INTO account SELECT i, 0 FROM generate_series(0, {ACCOUNTS - 1}) i"))
        running.push_async_callback(self._plain.dispose)
        await running.enter_async_context(self._tx)
        await running.enter_async_context(self._memory_tx)
        await running.enter_async_context(self._one_put_tx)

    async def _move(self, databases: Sequence[Database]) -> None:
        async def update(database: Database, by: int) -> None:
            async with database.session() as session:
                await session.execute(UPDATE, self._parameters(by))

        await asyncio.gather(*(update(database, by) for database, by in zip(databases, (-1, 1))))

    def _parameters(self, by: int) -> dict[str, int]:
        return {"by": by, "id": self._rng.randrange(ACCOUNTS)}

    async def quorate(self) -> None:
        async with self._tx.begin():
            await self._move(self._databases)

    def _decided_by(self, tx: Coordinator) -> Callable[[], Awaitable[None]]:
        databases = [tx.database(database.name, database.engine, mode="xa") for database in self._databases]

        async def work() -> None:
            async with tx.begin():
                await self._move(databases)

        return work

    async def _local(self) -> None:
        async def update(database: Database, by: int) -> None:
            async with AsyncSession(database.engine) as session, session.begin():
                await session.execute(UPDATE, self._parameters(by))

        await asyncio.gather(*(update(database, by) for database, by in zip(self._databases, (-1, 1))))

    async def _keys(self) -> None:
        """Begun again if it meets the keys of another, as a program would do."""
        while True:
            with suppress(RolledBack):
                async with self._tx.begin():
                    for keys in self._groups:
                        await keys.put(f"bench/{self._rng.randrange(ACCOUNTS)}", b"x" * 100)
                return

    async def _decisions(self) -> None:
        log = self._tx._opened()
        gid = log.new_gid()
        branches = [Branch(database.name, Mode.XA, database.name, worker=log.worker) for database in self._databases]
        await log.begin(gid, branches, phases=2, lasts=30)
        await log.decide(gid, commit=True, ready=[branch.id for branch in branches], timeout=30)
        for branch in branches:
            log.finished(gid, branch.id, BranchState.COMMITTED)

    async def _put(self) -> None:
        await self._client.put(f"bench/{self._rng.randrange(ACCOUNTS)}", b"x" * 100)

    async def _update(self) -> None:
        async with AsyncSession(self._plain) as session, session.begin():
            await session.execute(UPDATE, self._parameters(1))
        self._added += 1

    async def _images(self) -> None:
        parameters = self._parameters(1)
        async with AsyncSession(self._plain) as session, session.begin():
            (await session.execute(IMAGE, parameters)).all()
            await session.execute(UPDATE, parameters)
            (await session.execute(IMAGE, parameters)).all()
        self._added += 1

    async def _at(self) -> None:
        async with self._tx.begin(), self._automatic.session() as session:
            await session.execute(UPDATE, self._parameters(1))
        self._added += 1

    async def left_over(self) -> tuple[int, int]:
        """Money made or lost, and branches still prepared, once nothing is done any more."""
        total, prepared = -self._added, 0
        for database in self._databases:
            async with AsyncSession(database.engine) as session:
                total += int(await session.scalar(text("SELECT sum(balance) FROM account")) or 0)
                prepared += int(
                    await session.scalar(text("SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()")) or 0
                )
        return total, prepared


async def closed_loop(work: Callable[[], Awaitable[object]], in_flight: int, warm_s: float, measured_s: float) -> Row:
    """So many at once, each followed by the next."""
    begin = time.perf_counter() + warm_s  # the event loop's clock counts whole milliseconds under uvloop
    end = begin + measured_s
    took: list[float] = []

    async def repeat() -> None:
        while (started := time.perf_counter()) < end:
            await work()
            ended = time.perf_counter()
            if begin <= ended < end:
                took.append(ended - started)

    await asyncio.gather(*(repeat() for _ in range(in_flight)))
    took.sort()
    return {
        "ops_per_s": round(len(took) / measured_s, 1),
        "p50_ms": round(1000 * took[len(took) // 2], 3) if took else None,
        "p99_ms": round(1000 * took[len(took) * 99 // 100], 3) if took else None,
    }


async def failover(load: Load, cluster: Quorate, client: Client) -> Row:
    """kill -9 of the node that leads the coordinator, under load: the longest time without a finished transaction."""
    ended: list[float] = []
    failures: list[str] = []
    stop = asyncio.Event()

    async def repeat() -> None:
        while not stop.is_set():
            try:
                await load.quorate()
                ended.append(time.monotonic())
            except QuorateError as error:
                failures.append(str(error))
                await asyncio.sleep(RETRY_S)

    running = asyncio.gather(*(repeat() for _ in range(FAILOVER_IN_FLIGHT)))
    await asyncio.sleep(KILL_AFTER_S)
    leader = int((await client.group(GROUP).status()).node.removeprefix("n")) - 1
    killed = time.monotonic()
    cluster.members[leader].kill()
    cluster.members[leader].wait()
    await asyncio.sleep(AFTER_KILL_S)
    stop.set()
    await running
    cluster.members[leader] = cluster.start_member(leader, again=True)
    await asyncio.to_thread(cluster.wait_ready, RESTART_WITHIN_S)
    around = [at for at in ended if at > killed - 0.5]
    gap_ms = round(1000 * max(after - before for before, after in pairwise(around)), 1)
    return {"gap_ms": gap_ms, "rolled_back": len(failures), "first_failure": failures[0] if failures else ""}


async def _measure(options: Options, data: Path, children: Children, emit: Callable[[Row], None], progress: Callable[[str], None]) -> bool:
    for folder in (data, data.parent):
        folder.chmod(0o755)  # PostgreSQL does not run as root, and has to reach its own folder in there
    cluster = Quorate(children, data / "quorate", groups=GROUPS)
    cluster.start()
    async with AsyncExitStack() as running:
        server = running.enter_context(servers.running(servers.PostgreSQL, inside=data, is_synced=True))
        client = await running.enter_async_context(connect(cluster.endpoints, timeout=30))
        load = Load(client, [server.url(await server.new_database(), "asyncpg") for _ in range(2)])
        await load.open(running)
        for work in load.works.values():
            await closed_loop(work, 16, 0, options.pace.warm)
        for round_ in range(options.rounds):
            turn = round_ % len(SYSTEMS)
            for in_flight in options.in_flight:
                for system in SYSTEMS[turn:] + SYSTEMS[:turn]:
                    progress(f"round {round_ + 1}: {system} at {in_flight} in flight")
                    row = await closed_loop(load.works[system], in_flight, options.pace.warm / 4, options.pace.measured)
                    emit({"system": system, "op": "transactions", "in_flight": in_flight, "round": round_} | row)
        for trial in range(options.trials if "failover" in options.ops else 0):
            progress(f"failover {trial + 1}")
            emit({"system": "quorate", "op": "transactions-failover", "round": trial} | await failover(load, cluster, client))
        await asyncio.sleep(2)
        total, prepared = await load.left_over()
        emit({"system": "quorate", "op": "transactions-verify", "money_made_or_lost": total, "still_prepared": prepared})
    return not total and not prepared


def measure(options: Options, data: Path, children: Children, emit: Callable[[Row], None], progress: Callable[[str], None]) -> bool:
    """Whether no money was made or lost, and no branch is left prepared."""
    assert MEMBERS == 3, "the docstring says so"
    try:
        return uvloop.run(_measure(options, data, children, emit, progress))
    except QuorateError as error:
        raise BenchError(str(error)) from None


def _spread(figures: Sequence[float]) -> tuple[str, str]:
    return f"{median(figures):.3f}", f"{min(figures):.3f} to {max(figures):.3f}"


def report(rows: Sequence[Row]) -> None:
    """Medians over rounds, and ratios within each round."""
    console = Console()
    found = [row for row in rows if row["op"] == "transactions"]

    def values(system: str, in_flight: object, field: str) -> dict[object, float]:
        return {row["round"]: float(str(row[field])) for row in found if row["system"] == system and row["in_flight"] == in_flight}

    def ratio_of(system: str, other: str, in_flight: object) -> list[float]:
        ours = values(system, in_flight, "ops_per_s")
        return [ours[round_] / rate for round_, rate in values(other, in_flight, "ops_per_s").items() if rate]

    table = Table("system", "in flight", "a second", "p50 ms", "p99 ms", "quorate / it", title="Transactions over two PostgreSQL databases")
    for in_flight in dict.fromkeys(row["in_flight"] for row in found):
        for system in SYSTEMS:
            rates = values(system, in_flight, "ops_per_s")
            if all(rates.values()):
                ratio = median(ratio_of("quorate", system, in_flight))
                times = (f"{median(values(system, in_flight, field).values()):,.2f}" for field in ("p50_ms", "p99_ms"))
                table.add_row(
                    system, str(in_flight), f"{median(rates.values()):,.0f}", *times, "" if system == "quorate" else f"{ratio:.2f}"
                )
        table.add_section()
    console.print(table)

    targets = Table("target", "median", "rounds", "", title="Targets")
    for system, baseline, in_flight, least in TARGETS:
        if figures := ratio_of(system, baseline, in_flight):
            verdict = "met" if median(figures) >= least else "missed"
            targets.add_row(f"{system} / {baseline} at {in_flight}: at least {least:.2f}", *_spread(figures), verdict)
    console.print(targets)
    gaps = [float(str(row["gap_ms"])) for row in rows if row["op"] == "transactions-failover"]
    if gaps:
        console.print(f"kill -9 of the coordinator's leader: {median(gaps):,.0f} ms without a finished transaction, median of {len(gaps)}")
    for row in rows:
        if row["op"] == "transactions-verify":
            console.print(f"afterwards: {row['money_made_or_lost']} made or lost, {row['still_prepared']} branches still prepared")
