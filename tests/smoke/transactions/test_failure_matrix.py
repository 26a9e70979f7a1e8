"""What can fail in two-phase commit: each row is a named fail point, with its tests on real servers.

Those of participants are in other files. Those of the coordinator are here: the node that leads it is killed, or stopped for a while, at a
certain point of a transfer between two databases. Whatever the point, the transfer is committed: it is whole, nothing stays prepared or
locked, and its caller and all nodes tell the same.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import suppress

import pytest

from quorate import connect
from quorate.cluster.client import Client
from quorate.cluster.local import LocalCluster
from quorate.cluster.verify import history
from quorate.cluster.wire.errors import Unavailable
from quorate.transactions import Coordinator, InDoubt, Outcome
from quorate.transactions.administration import Administration
from quorate.transactions.chaos.audit import Audit, Transfer
from quorate.transactions.chaos.databases import DatabaseAccounts, DatabaseBooks
from quorate.transactions.databases.database import SqlDatabase
from quorate.transactions.databases.transaction import OpenTransaction
from quorate.transactions.resources import BranchId, Finished
from quorate.transactions.service import GROUP
from tests.support.databases import Server, postgresql
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, POLL_S, until

__all__ = ["postgresql"]

HERE = "tests/smoke/transactions/test_failure_matrix.py"
PARTICIPANTS = "tests/integration/transactions/databases/test_failures.py"
CONTRACT = "tests/contracts/resource_manager.py"
DOCTOR = "tests/full/transactions/test_databases_in_operation.py"

FAIL_POINTS = {
    "the coordinator dies after BEGIN": [(HERE, "test_a_transaction_goes_on_when_the_leader_dies_after_begin")],
    "the coordinator dies during the votes": [(HERE, "test_a_transaction_goes_on_when_the_leader_dies_during_the_votes")],
    "the coordinator dies with the decision proposed": [
        (HERE, "test_a_decision_that_only_the_dead_leader_had_is_what_the_next_leader_makes_of_it")
    ],
    "the coordinator dies with phase two half done": [(HERE, "test_the_next_leader_has_the_rest_of_phase_two_done")],
    "the coordinator dies with everything done, and not in the log": [
        (HERE, "test_a_decision_that_was_carried_out_already_is_carried_out_again")
    ],
    "a deposed leader goes on": [(HERE, "test_a_deposed_leader_that_goes_on_changes_nothing")],
    "a participant dies before PREPARE is durable": [
        (PARTICIPANTS, "test_a_process_that_dies_before_prepare_has_done_nothing"),
        (PARTICIPANTS, "test_a_prepare_that_is_lost_is_a_definite_no"),
    ],
    "PREPARE is durable, the vote is lost": [(PARTICIPANTS, "test_a_prepare_whose_answer_is_lost_is_a_yes")],
    "a participant is in doubt": [
        (PARTICIPANTS, "test_what_a_process_has_prepared_before_it_dies_is_finished_by_another"),
        (PARTICIPANTS, "test_a_prepared_branch_survives_its_database"),
    ],
    "the outcome is applied, the answer is lost": [(PARTICIPANTS, "test_a_decision_is_carried_out_though_a_connection_is_lost")],
    "ROLLBACK comes before PREPARE": [
        (CONTRACT, "test_a_rollback_that_comes_before_the_prepare_makes_it_fail"),
        (CONTRACT, "test_a_rollback_that_comes_before_the_branch_makes_its_prepare_fail"),
    ],
    "a decision comes twice, or from two processes": [
        (CONTRACT, "test_a_decision_may_be_carried_out_again_by_anybody"),
        (CONTRACT, "test_two_processes_may_finish_a_branch_at_the_same_time"),
    ],
    "a resource decides alone": [
        (CONTRACT, "test_a_commit_of_what_was_never_prepared_is_heuristic"),
        (CONTRACT, "test_a_rollback_of_what_is_committed_is_heuristic"),
    ],
    "a prepared branch is found that nobody knows": [
        (DOCTOR, "test_the_doctor_finds_a_branch_that_nobody_will_finish_and_ends_it_when_asked")
    ],
}


@pytest.mark.parametrize("name", FAIL_POINTS)
def test_each_fail_point_has_its_tests(name: str) -> None:
    root = ROOT

    assert [] == [test for path, test in FAIL_POINTS[name] if f"def {test}(" not in (root / path).read_text()]


Fault = Callable[[], Awaitable[None]]

LASTS_S = 40.0
FIRST, SECOND = "first", "second"
AMOUNT = 7


class WatchedDatabase(SqlDatabase):
    """A branch that comes to a point for which there is a fault meets it, once."""

    faults: dict[str, Fault]

    async def _at(self, point: str) -> None:
        if (fault := self.faults.pop(f"{self.name} {point}", None)) is not None:
            await fault()

    async def prepare(self, transaction: OpenTransaction, branch: BranchId) -> None:
        await self._at("votes")
        await super().prepare(transaction, branch)

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> Finished:
        await self._at("is told")
        finished = await super().finish(branch, commit=commit, details=details)
        await self._at("is done")
        return finished


class Bank:
    """Accounts in two databases, and a program that moves money from one to the other."""

    def __init__(self, cluster: LocalCluster, client: Client, books: list[DatabaseBooks]) -> None:
        self.cluster = cluster
        self.client = client
        self.faults: dict[str, Fault] = {}
        self.gid = ""
        """Of the transfer."""
        self.tx = Coordinator(client)
        self._accounts = [self._open(each) for each in books]
        self._audit = Audit(client, books, {name: cluster.client_address(name) for name in cluster.names})

    def _open(self, books: DatabaseBooks) -> DatabaseAccounts:
        database = self.tx.database(books.name, books.url, mode="xa")
        watched = WatchedDatabase(books.name, books.url)
        watched.faults = self.faults
        database._resource = self.tx._participants.resources[books.name] = watched
        return DatabaseAccounts(database)

    async def transfer(self, before_the_end: Fault | None = None) -> list[str]:
        """What is wrong afterwards, once every node runs again."""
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
        left = await self._audit.unfinished(LASTS_S)
        outcome = await self.tx.outcome(deal.gid)
        wrong = [left] if left else []
        if outcome is not Outcome.COMMITTED or deal.outcome not in (Outcome.COMMITTED, Outcome.UNDECIDED):
            wrong.append(f"its caller was told {deal.outcome}, and others {outcome}")
        transfer = Transfer(1, f"{FIRST}.0", f"{SECOND}.0", AMOUNT, history.Outcome.OK)
        return [*wrong, *await self._audit.check([transfer]), *await self._audit.disagreement([GROUP])]

    async def leader(self) -> str:
        """The node that leads the coordinator."""
        return (await self.client.group(GROUP).status()).node

    async def kill_leader(self) -> None:
        await asyncio.to_thread(self.cluster.kill, await self.leader())

    def start(self, *names: str) -> None:
        """All that do not run, if none is named."""
        if down := [name for name in names or self.cluster.names if not self.cluster.is_running(name)]:
            self.cluster.start(*down)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("matrix") / "cluster") as cluster:
        cluster.start()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
async def bank(cluster: LocalCluster, postgresql: Server) -> AsyncIterator[Bank]:
    books = [DatabaseBooks(name, postgresql.url("", "asyncpg")) for name in (FIRST, SECOND)]
    async with connect(cluster.endpoints) as client:
        for each in books:
            await each.open()
        bank = Bank(cluster, client, books)
        async with bank.tx:
            yield bank
        for each in books:
            await each.close()
            await each.drop()


async def test_a_transaction_goes_on_when_the_leader_dies_after_begin(bank: Bank) -> None:
    async def kill_once_it_has_begun() -> None:
        log = Administration(bank.client)
        async with asyncio.timeout(PATIENCE_S):
            while await log.show(bank.gid) is None:  # noqa: ASYNC110  (the event is in the log)
                await asyncio.sleep(POLL_S)
        await bank.kill_leader()

    assert [] == await bank.transfer(before_the_end=kill_once_it_has_begun)


async def test_a_transaction_goes_on_when_the_leader_dies_during_the_votes(bank: Bank) -> None:
    bank.faults[f"{SECOND} votes"] = bank.kill_leader

    assert [] == await bank.transfer()


@pytest.mark.parametrize("survives", [True, False])
async def test_a_decision_that_only_the_dead_leader_had_is_what_the_next_leader_makes_of_it(
    bank: Bank, survives: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody is told of it before. If the next leader does not have it, the caller asks again."""
    monkeypatch.setattr("quorate.transactions.transaction.DECIDE_S", LASTS_S)  # two nodes may take longer to start than it would ask
    leader = await bank.leader()
    others = [name for name in bank.cluster.names if name != leader]

    async def leave_alone() -> None:
        await asyncio.to_thread(bank.cluster.kill, *others)

    def is_proposed() -> bool:
        """Or can no longer be, on a machine that took longer than an election for it."""
        group = bank.cluster.status(leader, timeout_s=PATIENCE_S).groups[GROUP]
        return group.last > group.commit or group.role != "leader"

    bank.faults[f"{SECOND} votes"] = leave_alone
    transfer = asyncio.create_task(bank.transfer())
    await until(lambda: not any(map(bank.cluster.is_running, others)) and is_proposed(), "the decision is proposed", blocking=True)
    assert not transfer.done()
    await asyncio.to_thread(bank.cluster.kill, leader)
    await asyncio.to_thread(bank.start, *((leader, others[0]) if survives else others))

    assert [] == await transfer


async def test_the_next_leader_has_the_rest_of_phase_two_done(bank: Bank) -> None:
    async def fail() -> None:
        await bank.kill_leader()
        raise Unavailable("the database is away")

    bank.faults[f"{SECOND} is told"] = fail

    assert [] == await bank.transfer()


async def test_a_decision_that_was_carried_out_already_is_carried_out_again(bank: Bank) -> None:
    async def lose() -> None:
        raise Unavailable("the answer is lost")

    async def kill_and_lose() -> None:
        await bank.kill_leader()
        await lose()

    bank.faults |= {f"{FIRST} is done": lose, f"{SECOND} is done": kill_and_lose}

    assert [] == await bank.transfer()


async def test_a_deposed_leader_that_goes_on_changes_nothing(bank: Bank) -> None:
    """It is asked for a rollback of what its successor commits."""
    leader = await bank.leader()
    asked: list[asyncio.Task[tuple[Outcome, str]]] = []
    async with connect(bank.cluster.client_address(leader)) as client:
        log = Administration(client)
        await log.open()

        async def pause() -> None:
            await asyncio.to_thread(bank.cluster.pause, leader)

        async def resume() -> None:
            asked.append(asyncio.create_task(log.decide(bank.gid, commit=False, timeout=PATIENCE_S)))
            await asyncio.to_thread(bank.cluster.resume, leader)

        bank.faults |= {f"{SECOND} votes": pause, f"{SECOND} is told": resume}

        assert [] == await bank.transfer()
        assert Outcome.COMMITTED == (await asked[0])[0]
