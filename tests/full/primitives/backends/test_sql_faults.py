"""The SQL backend on real processes, with kills, pauses, lost and delayed messages, database crashes and a failover.

The processes share a clock, so the checkers judge more than the order of tokens. A process counts as a holder from the first to the last
moment at which it found its grant valid, and these intervals must not overlap.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random
from time import monotonic_ns

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from quorate import Lock, LockLost, SqlBackend
from quorate.sql_engines import make_engine
from quorate.testkit.checkers import Recorder, check
from quorate.testkit.checkers.verdict import Validity, Verdict
from tests.support.databases import MariaDB, MySQL, MySQL8, PostgreSQL, Server, mariadb, mysql, mysql8, postgresql, running
from tests.support.pgbouncer import pgbouncer, pgbouncer_for
from tests.support.primitives.backends import entered
from tests.support.primitives.contenders import ACCOUNTS, PERMITS, PRIMITIVES, TTL_S, Contender, Event, Journal, Plan, open_accounts
from tests.support.primitives.sql_backends import KINDS, sampled, sql_server
from tests.support.relay import Lost, Relay, relay
from tests.support.replication import PostgreSQLPair, replica_of
from tests.support.waiting import PATIENCE_S, until

__all__ = ["entered", "mariadb", "mysql", "mysql8", "pgbouncer", "postgresql", "sql_server"]

SERVERS = {"postgresql": PostgreSQL, "pgbouncer": PostgreSQL, "mariadb": MariaDB, "mysql": MySQL, "mysql8": MySQL8}
FIRST_KINDS = "postgresql-psycopg", "postgresql-asyncpg", "pgbouncer-asyncpg", "mariadb-asyncmy", "mysql-asyncmy", "sqlite"
"""The kinds that the full suite runs, with one seed each."""
SEED_COUNT = 4
PROCESS_COUNT = 3
LOSS_COUNT = 10
PAUSE_COUNT = 100
LASTING_TTL_S = 600


class Run:
    """Processes on a database of their own, and the faults that can happen to them."""

    def __init__(self, entered: AsyncExitStack, folder: Path, seed: int) -> None:
        self.entered, self.folder, self.rng = entered, folder, Random(seed)
        self.journal = Journal(folder / "journal")
        self.server: Server | None = None
        self.relays: dict[Contender, Relay | None] = {}

    async def start(self, kind: str, ablation: str = "") -> None:
        product, _, driver = kind.partition("-")
        if product == "sqlite":
            self.url, bank_url = sa.make_url(f"sqlite:///{self.folder}/locks.db"), f"sqlite:///{self.folder}/bank.db"
        else:
            server = self.server = self.entered.enter_context(running(SERVERS[product], "", is_synced=True))
            self.url, bank_url = (
                sa.make_url(server.url(await server.new_database(), driver)),
                server.url(await server.new_database(), driver),
            )
            if isinstance(server, PostgreSQL):  # The backend must override this.
                await server.execute(f"ALTER DATABASE {self.url.database} SET synchronous_commit = off")
            if product == "pgbouncer":
                self.url = self.url.set(port=self.entered.enter_context(running(pgbouncer_for(server), "")).port)
        self.bank = await open_accounts(bank_url)
        self.entered.push_async_callback(self.bank.dispose)
        for _ in range(PROCESS_COUNT):
            through = await self.entered.enter_async_context(relay(self.url.port)) if self.server else None
            url = self.url.set(port=through.port) if through else self.url
            self.spawn(Plan(url.render_as_string(hide_password=False), self.journal.path, 0, bank_url, ablation), through)
        self.entered.callback(self.stop)
        await self.recovery("the start")

    def spawn(self, plan: Plan, through: Relay | None) -> None:
        self.relays[Contender(plan._replace(seed=self.rng.getrandbits(32)))] = through

    def stop(self) -> None:
        for each in self.relays:
            each.kill()

    async def recovery(self, fault: str) -> None:
        """Waits until each process has used each primitive again."""
        began_ns = monotonic_ns()
        steps = ("committed", "lock"), ("committed", "election"), ("holds", "semaphore")
        expected = {(each.pid, *step) for each in self.relays for step in steps}

        def has_recovered() -> bool:
            events = self.journal.since(began_ns)
            return expected <= {(each.pid, each.what, each.name) for each in events} and any(each.what == "ran" for each in events)

        await until(has_recovered, f"progress after {fault}")

    async def takeover(self, victim: Contender, fault: str) -> None:
        """Waits until the others have acquired everything, including a place in each queue behind the victim."""
        began_ns = monotonic_ns()

        def has_taken_over() -> bool:
            events = [each for each in self.journal.since(began_ns) if each.pid != victim.pid]
            if self.server is None and any(each.what == "failed" and each.name in PRIMITIVES for each in events):
                return True  # A process that is paused while it has the SQLite file locked does block the others.
            counts = Counter(each.name for each in events if each.what == "holds")
            return all(counts[name] > 4 * PROCESS_COUNT for name in PRIMITIVES)

        await until(has_taken_over, f"progress during {fault}")

    @asynccontextmanager
    async def victim(self, holding: str) -> AsyncIterator[Contender]:
        """Yields a process that holds a primitive until it loses it or, if `holding` is empty, a process at an arbitrary point."""
        victim, began_ns = self.rng.choice(list(self.relays)), monotonic_ns()
        if holding:
            victim.linger(True)
            await until(lambda: (victim.pid, "lingers", holding) in [each[1:4] for each in self.journal.since(began_ns)], "a holder")
        yield victim
        victim.linger(False)

    async def kill(self, victim: Contender) -> None:
        victim.kill()
        self.spawn(victim.plan, self.relays.pop(victim))

    async def pause(self, victim: Contender) -> None:
        victim.pause()
        await self.takeover(victim, "a pause")
        victim.resume()

    async def isolate(self, victim: Contender) -> None:
        """Delays all of the victim's messages until its locks have expired. They then arrive late."""
        with self.relays[victim].stalled(new=True):
            await self.takeover(victim, "an isolation")

    async def stall(self, victim: Contender) -> None:
        """Silences the victim's connection until it has recovered on a new one."""
        through = self.relays[victim]
        connection_count = len(through.connections)
        with through.stalled():
            await until(lambda: len(through.connections) > connection_count, "a new connection")
            victim.linger(False)
            await self.recovery("a stalled connection")

    async def cut(self, victim: Contender) -> None:
        through = self.relays[victim]
        for _ in range(LOSS_COUNT):
            through.lose(self.rng.choice(list(Lost)), containing="")
            await until(lambda: through.has_lost, "a request")
            count = through.request_count + self.rng.randrange(30)
            await until(lambda count=count: through.request_count >= count, "further requests")

    async def crash(self, _: Contender) -> None:
        """Crashes the database right after it has granted a lock, which must survive."""
        async with SqlBackend(self.url) as backend, Lock("lasting", on=backend, ttl=LASTING_TTL_S) as grant:
            self.server.kill()
            await asyncio.to_thread(self.server.start)
            for each in self.relays:
                each.linger(False)
            await self.recovery("a crash")
            assert [grant.token] == [each.token for each in await backend.contenders("lock", "lasting")]

    async def inject(self, fault: Callable, holding: str) -> None:
        async with self.victim(holding) as victim:
            await fault(victim)
        await self.recovery(fault.__name__)

    async def verdicts(self) -> dict[str, Verdict]:
        self.stop()
        await self.bank.dispose()
        async with self.bank.begin() as connection:  # The row locks wait for the commits of the killed processes.
            balances = dict((await connection.execute(sa.select(ACCOUNTS.c.name, ACCOUNTS.c.balance).with_for_update())).all())
        events = self.journal.since()
        return {name: judge_holders(name, events) for name in PRIMITIVES} | {"balances": judge_balances(events, balances)}


def judge_holders(name: str, events: list[Event]) -> Verdict:
    holds = [each for each in events if (each.what, each.name) == ("holds", name)]
    last = {(each.pid, each.value): each for each in holds}
    model = "semaphore" if name == "semaphore" else "lock"
    recorder, holders = Recorder(now_ns=monotonic_ns, facts={"permits": PERMITS}), {}
    for each in holds:
        if (grant := (each.pid, each.value)) not in holders:
            holders[grant] = recorder.client()
            holders[grant].invoke("acquire", name)
            holders[grant].ok(model == "semaphore" or each.value)
        if each is last[grant]:
            holders[grant].invoke("release", name)
            holders[grant].ok()
    return check(recorder.history(), model)


def judge_balances(events: list[Event], balances: dict[str, int]) -> Verdict:
    recorder, deposits = Recorder(now_ns=monotonic_ns), {}
    for each in events:
        if each.what == "commits":
            deposits[each.pid, each.name, each.value] = recorder.client()
            deposits[each.pid, each.name, each.value].invoke("increment", each.name)
        elif each.what == "committed":
            deposits[each.pid, each.name, each.value].ok(each.value)
    for name, balance in balances.items():
        reader = recorder.client()
        reader.invoke("read", name)
        reader.ok(balance)
    return check(recorder.history(), "counter")


def repeated(events: Iterable[Event], what: str) -> list[tuple[str, int | str]]:
    return [key for key, count in Counter((each.name, each.value) for each in events if each.what == what).items() if count > 1]


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        pytest.param(kind, index + number * len(KINDS), marks=[] if kind in FIRST_KINDS and not number else [pytest.mark.exhaustive])
        for number in range(SEED_COUNT)
        for index, kind in enumerate(KINDS)
    ],
)
async def test_no_fault_causes_a_second_holder_or_a_lost_update(kind: str, seed: int, entered: AsyncExitStack, tmp_path: Path) -> None:
    run = Run(entered, tmp_path, seed)
    await run.start(kind)
    faults = [run.kill, run.pause, run.isolate, run.stall, run.cut, run.crash] if run.server else [run.kill, run.pause] * 2
    schedule = [(fault, run.rng.choice([*PRIMITIVES, ""])) for fault in faults] + [(run.kill, ""), (run.pause, "lock")]
    schedule += [(run.isolate, "lock"), (run.cut, "")] if run.server else []
    run.rng.shuffle(schedule)
    for fault, holding in schedule:
        await run.inject(fault, holding)

    verdicts, events = await run.verdicts(), run.journal.since()
    assert {} == {name: each.reason for name, each in verdicts.items() if each.answer is not Validity.VALID}
    assert [] == repeated(events, "granted")
    assert [] == repeated(events, "ran")
    if run.server:
        assert any(each.what == "stale" for each in events), "no former holder has tried to write"


@pytest.mark.parametrize(("ablation", "violated"), [("trusts_its_lease_for_too_long", "lock"), ("claims_no_token", "balances")])
async def test_the_checkers_notice_a_missing_safeguard(ablation: str, violated: str, entered: AsyncExitStack, tmp_path: Path) -> None:
    run = Run(entered, tmp_path, 0)
    await run.start("postgresql-psycopg", ablation)
    await run.inject(run.pause, "lock")
    await run.inject(run.isolate, "lock")

    verdicts = await run.verdicts()
    assert [violated] == [name for name in ("lock", "balances") if verdicts[name].answer is Validity.INVALID]


@pytest.mark.parametrize("sql_server", sampled(*FIRST_KINDS, without="sqlite"), indirect=True)
async def test_a_process_that_is_paused_at_any_moment_blocks_nobody_beyond_its_ttl(
    sql_server, entered: AsyncExitStack, tmp_path: Path
) -> None:
    server, driver, port = sql_server
    direct = sa.make_url(server.url(await server.new_database(), driver))
    journal, rng, url = Journal(tmp_path / "journal"), Random(0), direct.set(port=port)
    observer = make_engine(direct, isolation_level="AUTOCOMMIT")
    entered.push_async_callback(observer.dispose)
    backend = await entered.enter_async_context(SqlBackend(url))
    contenders = [Contender(Plan(url.render_as_string(hide_password=False), journal.path, seed)) for seed in range(PROCESS_COUNT)]
    for each in contenders:
        entered.callback(each.kill)
    now_ms = "extract(epoch FROM clock_timestamp()) * 1000" if server.kind == "postgresql" else "UNIX_TIMESTAMP(SYSDATE(6)) * 1000"

    transactions = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND xact_start IS NOT NULL AND pid <> pg_backend_pid()"
    )

    async def has_no_row_locks() -> bool:
        async with observer.connect() as connection:
            if port != server.port and (await connection.exec_driver_sql(transactions)).all():
                return False  # An open transaction would occupy one of PgBouncer's server connections.
            try:
                await connection.exec_driver_sql("SELECT 1 FROM quorate_lock_tokens FOR UPDATE NOWAIT")
                left_ms = await connection.exec_driver_sql(f"SELECT expires_ms - {now_ms} FROM quorate_locks FOR UPDATE NOWAIT")
            except DBAPIError:  # A statement that was sent before the pause is still running.
                return False
            assert max(left_ms.scalars(), default=0) <= TTL_S * 1000
        return True

    # SQLAlchemy reads the server's settings in a transaction, once in each process. That transaction locks nothing.
    await until(lambda: len({each.pid for each in journal.since() if each.what == "granted"}) == PROCESS_COUNT, "all have connected")
    for index in range(PAUSE_COUNT):
        began_ns = monotonic_ns()
        await until(lambda began_ns=began_ns: any(each.what == "granted" for each in journal.since(began_ns)), "a grant")
        await asyncio.sleep(rng.uniform(0, 0.005))  # This varies the moment.
        for each in contenders:
            each.pause()
        await until(lambda: all(each.is_paused for each in contenders), "the pause")
        await until(has_no_row_locks, "the paused processes have no transaction or row lock")
        if index % (PAUSE_COUNT // 2) == 0:
            await (await Lock("lock", on=backend, timeout=PATIENCE_S).acquire()).release()
        for each in contenders:
            each.resume()


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.exhaustive)])
async def test_after_a_failover_that_loses_commits_the_holder_learns_of_its_loss_and_tokens_still_grow(
    driver: str, entered: AsyncExitStack
) -> None:
    primary = entered.enter_context(running(PostgreSQL, ""))
    pair = PostgreSQLPair(primary, entered.enter_context(running(replica_of(primary), "")))
    address = await entered.enter_async_context(relay(primary.port))
    old = await entered.enter_async_context(SqlBackend(sa.make_url(primary.url("", driver)).set(port=address.port)))
    new = await entered.enter_async_context(SqlBackend(pair.replica.url("", driver)))
    released = await Lock("released", on=old, ttl=3 * TTL_S).acquire()
    await pair.catch_up()
    await pair.disconnect()
    await released.release()
    for _ in range(100):  # The replica's counter falls behind.
        await (await Lock("held", on=old).acquire()).release()

    with pytest.raises(LockLost, match="its row in the database expired or was force-released"):  # It has not merely timed out.
        async with Lock("held", on=old, ttl=15) as grant:
            token = grant.token
            primary.kill()
            await pair.promote()
            successor = await Lock("held", on=new, timeout=0).acquire()
            address.target = pair.replica.port
            await until(lambda: False, "the block is cancelled")

    assert successor.token > token
    assert [successor.token] == [each.token for each in await old.contenders("lock", "held")]
    await successor.release()
    async with Lock("released", on=old, timeout=PATIENCE_S) as grant:  # The row whose deletion was lost expires.
        assert grant.token > released.hold.token
