"""One XA transfer between two PostgreSQL databases through a cluster of real nodes, with faults at chosen points of the protocol."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.client import Client
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.workloads.transactions.audit import Audit, Transfer
from quorate.testkit.chaos.workloads.transactions.databases import DatabaseAccounts, DatabaseLedger
from quorate.testkit.checkers.histories import history
from quorate.transactions import Coordinator, InDoubt, Outcome
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.application.sql.open_transaction import OpenTransaction
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.resources import BranchId, BranchResult
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server
from tests.support.waiting import PATIENCE_S, TimedOut

Fault = Callable[[], Awaitable[None]]

LASTS_S = 200.0
"""The timeout of the transfer: long enough that a slow machine cannot turn its commit into a rollback."""
FIRST, SECOND = "first", "second"
AMOUNT = 7


class WatchedDatabase(SqlDatabase):
    """A database that triggers a configured fault once, when a branch reaches its fail point."""

    faults: dict[str, Fault]

    async def _at(self, point: str) -> None:
        if (fault := self.faults.pop(f"{self.name} {point}", None)) is not None:
            await fault()

    async def prepare(self, transaction: OpenTransaction, branch: BranchId) -> None:
        await self._at("votes")
        await super().prepare(transaction, branch)

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        await self._at("is notified")
        finished = await super().finish(branch, commit=commit, details=details)
        await self._at("is done")
        return finished


class Bank:
    """Accounts in two databases, and a program that moves money from one to the other."""

    def __init__(self, cluster: LocalCluster, client: Client, books: list[DatabaseLedger]) -> None:
        self.cluster = cluster
        self.client = client
        self.faults: dict[str, Fault] = {}
        self.gid = ""
        """The transaction ID of the transfer."""
        self.tx = Coordinator(client, service="shop")
        self._accounts = [self._open(each) for each in books]
        self._audit = Audit(client, books)

    def _open(self, books: DatabaseLedger) -> DatabaseAccounts:
        database = self.tx.database(books.name, books.url, mode="xa")
        watched = WatchedDatabase(books.name, books.url)
        watched.faults = self.faults
        database._resource = self.tx._participants.resources[books.name] = watched
        return DatabaseAccounts(database)

    async def transfer(self, before_the_end: Fault | None = None) -> list[str]:
        """Runs a transfer and returns the violations that remain once every node runs again."""
        deal = self.tx.begin(timeout=LASTS_S)
        with suppress(InDoubt):
            async with deal:
                self.gid = deal.gid
                for accounts, place, amount in zip(self._accounts, (FIRST, SECOND), (-AMOUNT, AMOUNT)):
                    await accounts.add(f"{place}.0", amount, 1)
                if before_the_end is not None:
                    await before_the_end()
        await asyncio.to_thread(self.start)
        await asyncio.to_thread(self.cluster.wait_ready)
        if left := await self._audit.unfinished(PATIENCE_S):
            raise TimedOut(f"timed out after {PATIENCE_S:g} s waiting for the transfer to finish: {left}")
        outcome = await self.tx.outcome(deal.gid)
        wrong = [f"the fault at {point!r} never struck" for point in self.faults]
        if outcome is not Outcome.COMMITTED or deal.outcome not in (Outcome.COMMITTED, Outcome.UNDECIDED):
            wrong.append(f"its caller received {deal.outcome}, and others {outcome}")
        transfer = Transfer(1, f"{FIRST}.0", f"{SECOND}.0", AMOUNT, history.Outcome.OK)
        return [*wrong, *await self._audit.check([transfer]), *await self._audit.disagreement([GROUP])]

    async def leader(self) -> str:
        """The node that leads the coordinator."""
        return (await self.client.group(GROUP).status()).node

    async def kill_leader(self) -> None:
        await asyncio.to_thread(self.cluster.kill, await self.leader())

    def start(self, *names: str) -> None:
        """Starts the named nodes, by default all stopped nodes."""
        if down := [name for name in names or self.cluster.names if not self.cluster.is_running(name)]:
            self.cluster.start(*down)


@pytest.fixture
async def bank(tmp_path: Path, postgresql: Server) -> AsyncIterator[Bank]:
    books = [DatabaseLedger(name, postgresql.url("", "asyncpg")) for name in (FIRST, SECOND)]
    with running_cluster(tmp_path / "cluster") as cluster:
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            for each in books:
                await each.open()
            bank = Bank(cluster, client, books)
            async with bank.tx:
                yield bank
            for each in books:
                await each.close()
                await each.drop()
