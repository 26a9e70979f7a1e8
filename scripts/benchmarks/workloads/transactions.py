"""Measures distributed transactions on two PostgreSQL databases, and the overhead of their coordinator.

The following variants are measured in turn, several times each. The first four run one UPDATE by primary key in each of two databases:

    quorate    two XA branches, with the decision replicated on a three-node cluster
    memory     the same branches with an in-memory coordinator, which shows the maximum throughput of the databases
    one-put    the same branches plus one plain put, which is the minimum cost of a replicated decision and the baseline for XA
    local      two independent, concurrent local commits, which show the cost of atomicity

Three variants use only the cluster:

    keys       a transaction that writes one key in each of two groups
    decisions  transactions that are only registered and decided
    puts       plain writes

Three run the UPDATE in one database:

    update     in a local transaction
    images     with the row read before and after it, in three statements, without an undo record or a global lock
    at         in AT mode, with row images, an undo record, a global lock and a decision

The others run a saga of two steps, one after the other, with a compensation. DBOS runs in its own process and virtual environment:

    saga        the UPDATE in each database as a TCC action. Each step is registered on a majority of three nodes before it runs, and
                commits together with a row that makes it take effect once. The decision is replicated too, and each step then
                commits a second row that records its confirmation.
    durable     the same actions in a durable saga, which is started and awaited. Its start, each step and its end are replicated.
    dbos        the same steps as transactions of a DBOS workflow. Each step commits together with such a row. The start of the workflow,
                the result of each step and the end are committed in a third database on the same server, which has no replica.

In empty-saga, empty-durable and empty-dbos, the steps do nothing, which shows the cost of the coordinator alone.

Every write of both systems is synced to disk before the saga returns, except for Quorate's final report that the branches have finished.
After a crash of the application, an undecided plain saga is compensated, whereas a durable saga and a DBOS workflow resume.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from uuid import uuid4

import uvloop
from rich.console import Console
from rich.table import Table
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from benchmarks.cluster import Row, longest_gap_ms
from benchmarks.peers import LOAD, python_with
from benchmarks.processes import BenchError, Children, LoadGenerator
from benchmarks.quorate_cluster import Quorate
from benchmarks.results import Results
from benchmarks.rounds import progress, turns
from benchmarks.run import Run
from benchmarks.workloads import DBOS_WORKLOADS
from quorate import QuorateError, connect
from quorate.cluster.client import Client
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.quantiles import quantile
from quorate.sql_engines import CONNECTIONS_MAX
from quorate.testkit import closed_loop
from quorate.testkit.comparison.transactions.observations import AccountObserver
from quorate.testkit.comparison.transactions.transfers import (
    AtTransfers,
    Leg,
    SagaTransfers,
    Transfers,
    TwoPhaseTransfers,
    UncoordinatedTransfers,
    deposit,
)
from quorate.testkit.databases import servers
from quorate.transactions import Coordinator, Database, Outcome, RolledBack, SagaContext, detached
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP, Branch, BranchState, Mode

ACCOUNTS = 10_000
"""The number of accounts. It is large enough that two transactions rarely contend for a row."""
IMAGE = text("SELECT id, balance, held FROM account WHERE id = :account FOR UPDATE")
DBOS = ("dbos==3.9.0",)
"""The version is pinned so that later runs compare with the same release."""
DBOS_START_TIMEOUT_S = 60.0
COMPARED = (
    ("at", "update"),
    ("saga", "dbos"),
    ("durable", "dbos"),
    ("empty-saga", "empty-dbos"),
    ("empty-durable", "empty-dbos"),
    ("decisions", "puts"),
    ("keys", "puts"),
)
"""The pairs of variants whose throughput ratio is reported, besides the ratios of `quorate` to every other variant."""
GROUPS = "one", "two"
FAILOVER_IN_FLIGHT = 16
KILL_AFTER_S, AFTER_KILL_S = 2.0, 5.0
RESTART_TIMEOUT_S = 60.0


class MemoryLog(CoordinatorLog):
    """A coordinator log whose decisions cost nothing and are not durable."""

    async def begin(self, gid: str, branches: Sequence[Branch], **more: object) -> None: ...

    async def decide(self, gid: str, *, commit: bool, timeout: float, **more: object) -> tuple[Outcome, str]:
        return (Outcome.COMMITTED if commit else Outcome.ROLLED_BACK), ""

    def finished(self, gid: str, branch: str, state: BranchState, note: str = "") -> None: ...


class OnePutLog(MemoryLog):
    """A coordinator log that performs one replicated `put` for each decision and writes nothing when a transaction begins."""

    async def decide(self, gid: str, *, commit: bool, timeout: float, **more: object) -> tuple[Outcome, str]:
        with detached():
            await self._client.group(DEFAULT_GROUP).put("bench/decision", gid)
        return await super().decide(gid, commit=commit, timeout=timeout)


class MemoryCoordinator(Coordinator):
    """A coordinator that uses an in-memory log instead of the replicated one."""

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


class LocalSessions(UncoordinatedTransfers):
    """Runs two local transactions in ORM sessions. XA branches also use ORM sessions, so the two benchmarks differ only in how
    they commit.
    """

    @asynccontextmanager
    async def session(self, database: Database) -> AsyncIterator[AsyncSession]:
        async with AsyncSession(database.engine) as session, session.begin():
            yield session


async def first_step(account: int, cents: int) -> None:
    pass


async def second_step(account: int, cents: int) -> None:
    pass


class Load:
    """Provides the operation to measure for each variant that runs in this process."""

    def __init__(self, client: Client, urls: Sequence[str]) -> None:
        self._client = client
        self._tx = Coordinator(client, service="benchmark")
        memory, one_put = MemoryCoordinator(client, MemoryLog), MemoryCoordinator(client, OnePutLog)
        self._coordinators = self._tx, memory, one_put
        self._xa, self._automatic = TwoPhaseTransfers(self._tx, *urls), AtTransfers(self._tx, *urls)
        engines = self._xa.bank.engine, self._xa.shop.engine
        saga, empty_steps = SagaTransfers(self._tx, *engines), [self._tx.action(step) for step in (first_step, second_step)]
        for step in empty_steps:
            step.cancel(first_step)
        self._plain = create_async_engine(urls[0], pool_size=CONNECTIONS_MAX, max_overflow=0)
        """A SQLAlchemy engine without the event listeners that a `Coordinator` installs."""
        self.added = 0
        """The total amount that the `update`, `images` and `at` benchmarks have added to the balances."""
        self._groups = [self._tx.keys(group) for group in GROUPS]
        self._rng = Random(7)
        self.works: dict[str, Callable[[], Awaitable[object]]] = {
            "quorate": partial(self._move, self._xa),
            "memory": partial(self._move, TwoPhaseTransfers(memory, *engines)),
            "one-put": partial(self._move, TwoPhaseTransfers(one_put, *engines)),
            "local": partial(self._move, LocalSessions(Coordinator(client, service="benchmark"), *engines)),
            "keys": self._keys,
            "decisions": self._decisions,
            "puts": self._put,
            "update": self._update,
            "images": self._images,
            "at": self._at,
            "saga": partial(self._saga, saga.debit, saga.credit),
            "empty-saga": partial(self._saga, *empty_steps),
            "durable": self._durable("transfer", saga.debit, saga.credit),
            "empty-durable": self._durable("empty", *empty_steps),
        }

    async def open(self, running: AsyncExitStack) -> None:
        running.push_async_callback(self._plain.dispose)
        for coordinator in self._coordinators:
            await running.enter_async_context(coordinator)
        await running.enter_async_context(self._tx.run_sagas())

    def _account(self) -> int:
        return self._rng.randrange(ACCOUNTS)

    async def _move(self, transfers: Transfers) -> None:
        """Makes one transfer between accounts, running its two updates concurrently."""
        async with transfers.begin():
            await asyncio.gather(transfers.debit(self._account(), 1), transfers.credit(self._account(), 1))

    async def _saga(self, debit: Leg, credit: Leg) -> None:
        async with self._tx.begin():
            await debit(self._account(), 1)
            await credit(self._account(), 1)

    def _durable(self, name: str, debit: Leg, credit: Leg) -> Callable[[], Awaitable[None]]:
        @self._tx.saga(name, version=1, retention=60)
        async def transfer(saga: SagaContext, payer: int, payee: int) -> None:
            await debit(payer, 1)
            await credit(payee, 1)

        async def work() -> None:
            run = await transfer.start(uuid4().hex, self._account(), self._account())
            await run.result()

        return work

    async def _keys(self) -> None:
        """Writes one key in each group. Retries after a conflict with another transaction, as an application would."""
        while True:
            with suppress(RolledBack):
                async with self._tx.begin():
                    for keys in self._groups:
                        await keys.put(f"bench/{self._account()}", b"x" * 100)
                return

    async def _decisions(self) -> None:
        log = self._tx._opened()
        gid = log.new_gid()
        branches = [Branch(database.name, Mode.XA, database.name, worker=log.worker) for database in (self._xa.bank, self._xa.shop)]
        await log.begin(gid, branches, phases=2, lasts=30)
        await log.decide(gid, commit=True, ready=[branch.id for branch in branches], timeout=30)
        for branch in branches:
            log.finished(gid, branch.id, BranchState.COMMITTED)

    async def _put(self) -> None:
        await self._client.put(f"bench/{self._account()}", b"x" * 100)

    async def _update(self) -> None:
        async with AsyncSession(self._plain) as session, session.begin():
            await deposit(session, self._account(), 1)
        self.added += 1

    async def _images(self) -> None:
        account = self._account()
        async with AsyncSession(self._plain) as session, session.begin():
            (await session.execute(IMAGE, {"account": account})).all()
            await deposit(session, account, 1)
            (await session.execute(IMAGE, {"account": account})).all()
        self.added += 1

    async def _at(self) -> None:
        async with self._automatic.begin():
            await self._automatic.debit(self._account(), -1)
        self.added += 1


async def cell(work: Callable[[], Awaitable[object]], in_flight: int, warm_s: float, measured_s: float) -> Row:
    driver = await closed_loop.measure(iter(work, None), in_flight, measured_s, warm_s=warm_s)
    took = driver.latencies_ms()
    p50, p99 = (round(quantile(took, fraction), 3) if took else None for fraction in (0.5, 0.99))
    return {"ops_per_s": round(driver.rate(), 1), "p50_ms": p50, "p99_ms": p99}


async def start_dbos(server: servers.Server, urls: Sequence[str], children: Children, log: Path) -> LoadGenerator:
    """Starts the DBOS application on the same accounts, with its system database on the same server."""
    databases = [server.url(await server.new_database(), "psycopg"), *(url.replace("+asyncpg", "+psycopg") for url in urls)]
    python = await asyncio.to_thread(python_with, DBOS)
    return LoadGenerator(children.spawn([python, LOAD / "dbos_load.py", *databases, str(ACCOUNTS)], log, piped=True), "dbos", log)


async def dbos_cell(dbos: LoadGenerator, system: str, in_flight: int, warm_s: float, measured_s: float) -> Row:
    lines = dbos.request(system, in_flight, warm_s, measured_s, timeout_s=warm_s + measured_s + DBOS_START_TIMEOUT_S)
    row: Row = json.loads((await asyncio.to_thread(list, lines))[-1])
    return row


async def failover(load: Load, cluster: Quorate, client: Client) -> Row:
    """Kills the coordinator's leader with SIGKILL under load, and measures the longest interval without a completed transaction."""
    driver = closed_loop.LoadDriver(QuorateError)
    async with driver.running(driver.repeat(iter(load.works["quorate"], None)) for _ in range(FAILOVER_IN_FLIGHT)):
        await asyncio.sleep(KILL_AFTER_S)
        leader = int((await client.group(GROUP).status()).node.removeprefix("n")) - 1
        killed = time.perf_counter()
        cluster.members[leader].kill()
        cluster.members[leader].wait()
        await asyncio.sleep(AFTER_KILL_S)
    cluster.members[leader] = cluster.start_member(leader, restart=True)
    await asyncio.to_thread(cluster.wait_ready, RESTART_TIMEOUT_S)
    gap_ms = longest_gap_ms(sorted(ended for _, ended in driver.spans()), killed, killed + AFTER_KILL_S)
    return {"gap_ms": gap_ms, "rolled_back": driver.errors.total(), "first_failure": str(driver.first_error or "")}


async def _measure(run: Run) -> bool:
    """Returns True if no money was created or lost and no branch is left prepared."""
    options, data, children, emit = run.options, run.data, run.children, run.emit
    cluster = Quorate(children, data / "quorate", groups=GROUPS)
    cluster.start()
    async with AsyncExitStack() as running:
        server = running.enter_context(servers.running(servers.PostgreSQL, inside=data, is_synced=True))
        client = await running.enter_async_context(connect(cluster.endpoints, timeout=30))
        observer = await running.enter_async_context(aclosing(await AccountObserver.create(server, ACCOUNTS)))
        load = Load(client, observer.urls)
        await load.open(running)
        cells = {system: partial(cell, work) for system, work in load.works.items()}
        systems = options.workloads
        if not set(systems).isdisjoint(DBOS_WORKLOADS):
            dbos = await start_dbos(server, observer.urls, children, data / "client-dbos.log")
            running.callback(children.end, dbos.child)
            cells |= {system: partial(dbos_cell, dbos, system) for system in DBOS_WORKLOADS}
        for system in systems:
            await cells[system](16, 0, options.durations.warm)
        for round_, in_flight, system in turns(options.rounds, options.in_flight, systems):
            row = await cells[system](in_flight, options.durations.warm / 4, options.durations.measured)
            emit({"system": system, "op": "transactions", "in_flight": in_flight, "round": round_} | row)
        for trial in range(options.trials if "failover" in options.ops and "quorate" in systems else 0):
            progress(f"failover {trial + 1}")
            emit({"system": "quorate", "op": "transactions-failover", "round": trial} | await failover(load, cluster, client))
        await asyncio.sleep(2)
        total, prepared = await observer.total() - load.added, await observer.prepared_count()
        emit({"system": "quorate", "op": "transactions-verify", "money_made_or_lost": total, "still_prepared": prepared})
    return not total and not prepared


def measure(run: Run) -> None:
    try:
        is_intact = uvloop.run(_measure(run))
    except QuorateError as error:
        raise BenchError(str(error)) from None
    report(run.rows)
    if not is_intact:
        raise BenchError("the final check failed")


def _spread(figures: Sequence[float]) -> tuple[str, str]:
    return f"{median(figures):.3f}", f"{min(figures):.3f} to {max(figures):.3f}"


def report(rows: Sequence[Row]) -> None:
    """Prints the median results. Ratios are computed separately for each repetition, and the median ratio is shown."""
    console = Console()
    results = Results(list(rows))

    def ratio_of(system: str, other: str, in_flight: int) -> list[float]:
        return results.quotients("ops_per_s", "transactions", (system, other), in_flight)

    table = Table(
        "system", "in flight", "per second", "p50 ms", "p99 ms", "quorate / system", title="Transactions over two PostgreSQL databases"
    )
    for in_flight in results.in_flight("transactions"):
        for system in results.systems("transactions"):
            cells = results.rows(op="transactions", system=system, in_flight=in_flight)
            if all(rates := results.values("ops_per_s", cells)):
                ratios = ratio_of("quorate", system, in_flight)
                ratio = f"{median(ratios):.2f}" if ratios and system != "quorate" else ""
                times = (f"{median(results.values(field, cells)):,.2f}" for field in ("p50_ms", "p99_ms"))
                table.add_row(system, str(in_flight), f"{median(rates):,.0f}", *times, ratio)
        table.add_section()
    console.print(table)

    pairs = Table("systems", "in flight", "median", "range", title="Throughput ratios in the same round")
    for system, other in COMPARED:
        for in_flight in results.in_flight("transactions"):
            if figures := ratio_of(system, other, in_flight):
                pairs.add_row(f"{system} / {other}", str(in_flight), *_spread(figures))
    if pairs.row_count:
        console.print(pairs)
    gaps = results.values("gap_ms", results.rows(op="transactions-failover"))
    if gaps:
        console.print(f"kill -9 of the coordinator's leader: {median(gaps):,.0f} ms without a completed transaction, median of {len(gaps)}")
    for row in rows:
        if row["op"] == "transactions-verify":
            console.print(f"final check: total balance off by {row['money_made_or_lost']}, {row['still_prepared']} branches still prepared")
