"""Processes that compete for a lock, a semaphore, an election and periodic jobs on the SQL backend, and the journal of what they did.

All processes append to one file, and their times come from the machine's monotonic clock.
"""

import asyncio
import json
import multiprocessing
import os
import signal
import time
import traceback
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate import Busy, Election, Grant, Lock, LockLost, OncePerPeriod, Semaphore, SqlBackend, Unavailable, Uncertain, claim_token
from quorate.primitives.backends.sql.wait_queue import Entry
from quorate.sql_engines import make_engine

TTL_S = 1.0
PERMITS = 2
PRIMITIVES = "lock", "semaphore", "election"
TIMEOUTS_S = None, None, None, 0, 0.02
"""Waiters that give up at once or soon leave the queue while others join it."""
STEP_S = 0.01
JOB_NS = 250_000_000
"""The interval after which all processes turn to the next job."""
ACCOUNTS = sa.Table(
    "account",
    sa.MetaData(),
    sa.Column("name", sa.String(20), primary_key=True),
    sa.Column("balance", sa.Integer),
    sa.Column("fence", sa.BigInteger),
)
"""One balance for the lock and one for the election."""
LOCK_TIMEOUTS = {"postgresql": "SET lock_timeout = '1s'", "sqlite": "PRAGMA busy_timeout = 1000"}
"""A process that is paused during a deposit keeps its row lock, so the other deposits must give up."""

_forks = multiprocessing.get_context("forkserver")  # A fork starts at once, whereas a new interpreter takes a second.
_forks.set_forkserver_preload([__name__, "quorate.primitives.backends.sql.dispatcher", "aiosqlite", "asyncmy", "asyncpg", "psycopg"])


class Event(NamedTuple):
    """One line of the journal.

    | what | meaning of `value` |
    |---|---|
    | granted, holds, lingers | the token; `holds` means that the grant was still valid after `at_ns` |
    | stale | the token that `claim_token` refused |
    | commits, committed | the new balance |
    | ran | the number of the job |
    | failed, crashed | the expected or unexpected error |
    """

    at_ns: int
    pid: int
    what: str
    name: str
    value: int | str


class Journal:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._events: list[Event] = []
        self._read_bytes = 0
        path.touch()

    def since(self, at_ns: int = 0) -> list[Event]:
        """Returns the later events in the order of their times. Fails if a process has crashed."""
        with self.path.open("rb") as file:
            file.seek(self._read_bytes)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(lines + newline)
        added = [Event(*json.loads(line)) for line in lines.splitlines()]
        assert not (crashes := [str(each.value) for each in added if each.what == "crashed"]), "\n".join(crashes)
        self._events += added
        return sorted((each for each in self._events if each.at_ns > at_ns), key=lambda each: each.at_ns)


class Plan(NamedTuple):
    url: str
    journal: Path
    seed: int
    bank_url: str = ""
    """The database with the balances. Without one, the process only acquires and releases the lock, as fast as it can."""
    ablation: str = ""


class Contender:
    """One process, as the test sees it."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self._process = _forks.Process(target=_live, args=(plan,), daemon=True)
        self._process.start()
        self.pid = self._process.pid

    def linger(self, is_on: bool) -> None:
        """While this is on, the process keeps whatever it acquires until it has lost it, and completes its deposit afterwards."""
        _flag(self.plan, self.pid).touch() if is_on else _flag(self.plan, self.pid).unlink(missing_ok=True)

    def pause(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)

    @property
    def is_paused(self) -> bool:
        return Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2].startswith("T")

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def kill(self) -> None:
        self._process.kill()
        self._process.join()


def _flag(plan: Plan, pid: int) -> Path:
    return plan.journal.with_name(f"{pid}.lingers")


def _live(plan: Plan) -> None:
    if plan.ablation == "trusts_its_lease_for_too_long":
        left_ms = Entry.left_ms.fget
        Entry.left_ms = property(lambda entry: left_ms(entry) or max(0, entry.valid_until_ms + 30_000 - entry._timing.now_ms()))
    asyncio.run(_Program(plan).run())


class _Program:
    def __init__(self, plan: Plan) -> None:
        self.plan, self.rng = plan, Random(plan.seed)
        self.journal = os.open(plan.journal, os.O_WRONLY | os.O_APPEND)
        self.backend = SqlBackend(plan.url)

    def log(self, what: str, name: str, value: int | str, at_ns: int = 0) -> None:
        os.write(self.journal, json.dumps([at_ns or time.monotonic_ns(), os.getpid(), what, name, value]).encode() + b"\n")

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(multiprocessing.parent_process().sentinel, os._exit, 1)
        if not self.plan.bank_url:
            await asyncio.gather(self.repeat("lock", self.spin), self.repeat("lock", self.spin))
        self.bank = make_engine(self.plan.bank_url)
        turns = [self.repeat(name, self.take_turn) for name in (*PRIMITIVES, "lock", "semaphore")]
        await asyncio.gather(*turns, self.repeat("job", self.run_job))

    async def repeat(self, name: str, step: Callable[[str], Awaitable[None]]) -> None:
        while True:
            try:
                await step(name)
                continue
            except Busy:
                pass
            except (LockLost, Unavailable) as error:
                self.log("failed", name, str(error))
            except Exception:
                self.log("crashed", name, traceback.format_exc())
            await asyncio.sleep(STEP_S)

    async def spin(self, name: str) -> None:
        async with Lock(name, on=self.backend, ttl=TTL_S) as grant:
            self.log("granted", name, grant.token)

    async def take_turn(self, name: str) -> None:
        options = {"on": self.backend, "ttl": TTL_S, "timeout": self.rng.choice(TIMEOUTS_S)}
        if name == "election":
            grant = await Election(name, on=self.backend, ttl=TTL_S).campaign()
        else:
            grant = await (Lock(name, **options) if name == "lock" else Semaphore(name, permits=PERMITS, **options)).acquire()
        try:
            self.log("granted", name, grant.hold.token)
            self.attest(name, grant)
            if name == "semaphore":
                await self.linger(name, grant)
                await asyncio.sleep(self.rng.uniform(0, 4 * STEP_S))
            else:
                await self.deposit(name, grant)
            self.attest(name, grant)
        finally:
            await grant.release()

    def attest(self, name: str, grant: Grant) -> bool:
        at_ns = time.monotonic_ns()
        if is_valid := grant.hold.is_valid:
            self.log("holds", name, grant.hold.token, at_ns)
        return is_valid

    async def linger(self, name: str, grant: Grant) -> None:
        flag = _flag(self.plan, os.getpid())
        if flag.exists() and self.attest(name, grant):
            self.log("lingers", name, grant.hold.token)
            while self.attest(name, grant) and flag.exists():  # noqa: ASYNC110
                await asyncio.sleep(STEP_S)

    async def deposit(self, name: str, grant: Grant) -> None:
        """Reads and writes in separate transactions. In a single one, the row lock alone would prevent a lost update."""
        row, token = ACCOUNTS.c.name == name, grant.hold.token

        async def claim(connection: AsyncConnection) -> None:
            await connection.exec_driver_sql(LOCK_TIMEOUTS.get(self.bank.name, "SET innodb_lock_wait_timeout = 1"))
            if self.plan.ablation != "claims_no_token":
                await claim_token(sa.select(ACCOUNTS).where(row), token=token, on=connection)

        try:
            async with self.bank.begin() as connection:
                await claim(connection)
                balance = await connection.scalar(sa.select(ACCOUNTS.c.balance).where(row)) + 1
            await self.linger(name, grant)
            async with self.bank.begin() as connection:  # It writes even if it knows of its loss, as if it had been paused after a check.
                await claim(connection)
                await connection.execute(ACCOUNTS.update().where(row).values(balance=balance))
                self.log("commits", name, balance)
        except LockLost:
            self.log("stale", name, token)
        except Exception as error:  # Drivers raise many different errors while their server restarts.
            self.log("failed", "deposit", repr(error))
        else:
            self.log("committed", name, balance)

    async def run_job(self, name: str) -> None:
        await asyncio.sleep((JOB_NS - time.monotonic_ns() % JOB_NS) / 1e9)
        number = time.monotonic_ns() // JOB_NS

        @OncePerPeriod(
            f"{name}/{number}",
            period="5000w",
            timezone="UTC",
            on=self.backend,
            ttl=TTL_S,
            at_most_once=True,
            timeout=self.rng.choice((0, 1)),
        )
        async def job() -> None:
            self.log("ran", name, number)

        try:
            await job()
        except Uncertain as error:  # The server was away until the lock expired, so the record was not confirmed.
            self.log("failed", name, str(error))


async def open_accounts(url: str) -> AsyncEngine:
    engine = make_engine(url)
    async with engine.begin() as connection:
        await connection.run_sync(ACCOUNTS.create)
        await connection.execute(ACCOUNTS.insert(), [{"name": name, "balance": 0} for name in ("lock", "election")])
    await engine.dispose()
    return engine
