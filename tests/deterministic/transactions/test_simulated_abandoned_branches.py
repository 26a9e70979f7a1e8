"""A caller dies in virtual time and leaves keys, messages or a saga step behind. Others must finish all branches in the same way."""

import asyncio
from random import Random

import pytest

from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.loop import Process
from quorate.transactions import Coordinator
from quorate.transactions.application.core.registrar import Registrar
from quorate.transactions.application.core.status_checks import StatusCheckResponder
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.resources import BranchId, DecidingResource
from quorate.transactions.model.topics.operations import Decide
from quorate.transactions.node import groups
from quorate.transactions.node.broker.service import TopicsService
from tests.support.transactions.memory_database import MemoryDatabase, MemoryWork, Server

SETTLE_NS = 8 * SECOND
"""Longer than the two scans after which the coordinator rolls back a transaction that it has never heard of."""


def has_undecided_branch(cluster: SimulatedCluster) -> bool:
    prepared = any(replica.machine.store.locks.branches for replica in cluster.replicas())
    return prepared or any(replica.machine.held for replica in cluster.replicas("_topics"))


def start_process(cluster: SimulatedCluster, name: str) -> tuple[Coordinator, Process]:
    client, process = cluster.client(name)
    rng = Random(name)
    return Coordinator(client, make_id=lambda size: rng.randbytes(size).hex(), service="shop"), process


async def die(process: Process) -> None:
    process.kill()
    await asyncio.Event().wait()  # a killed process never continues


def published_count(cluster: SimulatedCluster) -> int:
    client, process = cluster.client("operator")
    survey = cluster.run(process.spawn(TopicsAdministration(client, "", lambda size: "00" * size).status()))
    return sum(topic.message_count for topic in survey.topics)


# A key and a message: the nodes finish both without any application.


def abandon(patch: pytest.MonkeyPatch, *, is_decided: bool) -> tuple[bool, int, bool]:
    """Returns whether the key is written, how many messages are published, and whether a branch is still undecided."""
    with quiet_cluster(1) as cluster:
        tx, process = start_process(cluster, "caller")
        commit = CoordinatorLog.commit

        async def die_at_the_decision(log: CoordinatorLog, *arguments: object, **options: object) -> None:
            if is_decided:
                await commit(log, *arguments, **options)
            await die(process)

        patch.setattr(CoordinatorLog, "commit", die_at_the_decision)
        keys = tx.keys()

        async def book() -> None:
            async with tx, tx.begin() as deal:
                await keys.put("seat", "12A")
                await deal.send("seats", "12A")

        process.spawn(book())
        assert cluster.run_until(lambda: not process.alive, SETTLE_NS)
        assert has_undecided_branch(cluster)
        cluster.run_until(lambda: not has_undecided_branch(cluster), SETTLE_NS)

        reader, reading = cluster.client("reader")
        item = cluster.run(reading.spawn(reader.get("seat")))
        return item is not None, published_count(cluster), has_undecided_branch(cluster)


async def nothing(*_: object) -> None: ...


@pytest.mark.parametrize("is_decided", [False, True])
def test_the_key_and_the_message_both_follow_the_decision(is_decided: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (is_decided, int(is_decided), False) == abandon(monkeypatch, is_decided=is_decided)


def test_if_the_topics_do_not_ask_for_the_decision_the_key_is_written_without_its_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TopicsService, "_decide", nothing)

    assert (True, 0, True) == abandon(monkeypatch, is_decided=True)


def test_if_the_group_does_not_ask_for_the_decision_the_message_is_published_without_its_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "_finish_as_decided", nothing)

    assert (False, 1, True) == abandon(monkeypatch, is_decided=True)


def test_without_presumed_abort_the_branches_stay_undecided(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.transactions.node.service.roll_back_unknown", nothing)

    assert (False, 0, True) == abandon(monkeypatch, is_decided=False)


# A message beside a local transaction: another process looks up in the database whether that transaction has committed.


class LocalDatabase(MemoryDatabase, DecidingResource):
    """A database whose own commit decides the transaction. Its process dies just before that commit, or just after it."""

    decides = asks_for_decisions = settles = True
    identity = "1"

    def __init__(self, server: Server, process: Process, *, commits: bool) -> None:
        super().__init__("shop", server)
        self.process, self.commits = process, commits

    async def begin(self, branch: BranchId, *, timeout: float) -> MemoryWork:
        return LocalWork(self, branch)

    async def settle(self, branch: BranchId) -> bool:
        return branch in self.server.committed

    async def read_identity(self) -> str:
        return self.identity

    async def remove_old(self, horizon_ms: int, kept: object = ()) -> bool:
        return False

    recorded_commit = unfinished = finish_again = None


class LocalWork(MemoryWork):
    _database: LocalDatabase

    async def prepare(self) -> None: ...

    async def commit(self) -> None:
        if self._database.commits:
            self._server.committed.add(self._branch)
        await die(self._database.process)


def published_count_after_death(*, commits: bool) -> int:
    with quiet_cluster(1) as cluster:
        server = Server({})
        (tx, process), (standby, standby_process) = start_process(cluster, "caller"), start_process(cluster, "standby")
        database = LocalDatabase(server, process, commits=commits)
        tx._participants.add_resource(database)
        standby._participants.add_resource(LocalDatabase(server, standby_process, commits=commits))
        standby_process.spawn(standby.__aenter__())

        async def order() -> None:
            async with tx, tx.begin(timeout=3) as deal, deal._branches.work_on(database):
                await deal.send("orders", 1)

        process.spawn(order())
        assert cluster.run_until(lambda: not process.alive, SETTLE_NS)
        assert has_undecided_branch(cluster)
        assert cluster.run_until(lambda: not has_undecided_branch(cluster), SETTLE_NS)
        return published_count(cluster)


@pytest.mark.parametrize("commits", [False, True])
def test_the_message_of_a_dead_process_is_published_exactly_if_its_database_has_committed(commits: bool) -> None:
    assert int(commits) == published_count_after_death(commits=commits)


def test_without_asking_the_database_the_message_of_a_committed_transaction_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    async def presume_abort(answering: StatusCheckResponder, id: str, decider: str) -> None:
        await answering._topics.write(Decide(id, False))

    monkeypatch.setattr(StatusCheckResponder, "_respond", presume_abort)

    assert 0 == published_count_after_death(commits=True)


# A saga step: another process compensates it.


def seats_booked_after_death() -> set[str]:
    seats: set[str] = set()
    with quiet_cluster(1) as cluster:
        (tx, process), (standby, standby_process) = start_process(cluster, "caller"), start_process(cluster, "standby")

        async def book(seat: str) -> None:
            seats.add(seat)
            await die(process)

        async def release(seat: str) -> None:
            seats.discard(seat)

        step = tx.action(book)
        step.cancel(release)
        standby.action(book).cancel(release)
        standby_process.spawn(standby.__aenter__())

        async def travel() -> None:
            async with tx, tx.begin(timeout=3):
                await step("12A")

        process.spawn(travel())
        assert cluster.run_until(lambda: bool(seats), SETTLE_NS)
        cluster.run_until(lambda: not seats, SETTLE_NS)
    return seats


def test_a_step_during_which_its_process_dies_is_compensated_by_another_process() -> None:
    assert set() == seats_booked_after_death()


def test_a_step_that_is_not_logged_before_it_runs_is_never_compensated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Registrar, "register", nothing)

    assert {"12A"} == seats_booked_after_death()
