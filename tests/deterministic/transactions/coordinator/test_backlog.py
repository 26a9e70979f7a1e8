"""The nodes and the workers finish a backlog of transactions with work that is proportional to its size."""

import asyncio
from collections.abc import Iterator
from random import Random

import pytest

from quorate.cluster.kv_api import commands
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.paced import CLIENT_ELEMENTS_MAX
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.core.worker import ORDERS_MAX, Worker
from quorate.transactions.application.topics.topics import Topics
from quorate.transactions.model.log import REPORT_DELAY_S, CoordinatorLog
from quorate.transactions.model.records import GROUP, Branch, Mode, began_ms, pack
from quorate.transactions.model.resources import BranchId, name_of_group
from quorate.transactions.node import groups

KEYS = name_of_group(DEFAULT_GROUP)
BRANCH = Branch(KEYS, Mode.XA, KEYS, details=pack({"group": DEFAULT_GROUP}))


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedCluster]:
    monkeypatch.setattr(groups, "SLICE_COUNT", 50)
    with quiet_cluster(1) as cluster:
        yield cluster


def leader(cluster: SimulatedCluster, group: str) -> Replica:
    return next(replica for replica in cluster.replicas(group) if replica.is_leader)


def abandon(cluster: SimulatedCluster, *, undecided: int = 0, committed: int = 0, unknown: int = 0) -> None:
    """Prepares one branch for each of these numbers of transactions, in this order, and never finishes the branches."""
    client, process = cluster.client("caller")
    rng = Random(1)

    async def prepare(log: CoordinatorLog, count: int) -> list[str]:
        gids = [log.new_gid() for _ in range(count)]
        prepares = [commands.prepare(str(BranchId(log.id, gid, KEYS)), began_ms(gid), [], [], [(gid.encode(), b"", 0)]) for gid in gids]
        await asyncio.gather(*(client.propose(commands.encode(each), timeout=5) for each in prepares))
        return gids

    async def work() -> None:
        log = CoordinatorLog(client, lambda size: rng.randbytes(size).hex())
        log.worker = ""  # A transaction without an owner is rolled back only at its deadline.
        await log.open()
        await asyncio.gather(*(log.begin(gid, [BRANCH], phases=2, lasts=600) for gid in await prepare(log, undecided)))
        await asyncio.gather(*(log.commit(gid, [BRANCH], timeout=5) for gid in await prepare(log, committed)))
        await prepare(log, unknown)

    cluster.run(process.spawn(work()))


def prepared_count(cluster: SimulatedCluster) -> int:
    return len(leader(cluster, DEFAULT_GROUP).machine.store.locks.branches)


def test_undecided_branches_do_not_keep_later_abandoned_ones_locked(cluster: SimulatedCluster) -> None:
    abandon(cluster, undecided=400, committed=5)

    assert cluster.run_until(lambda: prepared_count(cluster) == 400, 3 * SECOND)


@pytest.mark.full
def test_abandoned_branches_share_read_barriers_and_reports(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    reads, read_for = [], Replica.read_for
    abandon(cluster, committed=100)
    log = leader(cluster, GROUP)
    index = log.applier.index
    monkeypatch.setattr(Replica, "read_for", lambda *arguments: reads.append(1) or read_for(*arguments))

    assert cluster.run_until(lambda: not log.machine.unfinished, 10 * SECOND)
    assert 0 == prepared_count(cluster)
    assert log.applier.index - index < 10
    assert len(reads) < 20


@pytest.mark.full
def test_one_pass_rolls_back_all_branches_whose_transactions_are_not_in_the_log(cluster: SimulatedCluster) -> None:
    abandon(cluster, unknown=220)
    coordinator = leader(cluster, GROUP).machine

    assert cluster.run_until(lambda: len(coordinator.outcomes) > 0, 10 * SECOND)
    assert cluster.run_until(lambda: prepared_count(cluster) == 0, int(0.9 * groups.UNKNOWN_TIMEOUT_S * SECOND))


def test_a_worker_has_few_tasks_for_many_orders_and_ignores_repeated_orders_until_it_has_reported(cluster: SimulatedCluster) -> None:
    client, process = cluster.client("worker")
    tx, compensated = Coordinator(client, make_id=lambda size: Random(1).randbytes(size).hex(), service="shop"), []

    @tx.action
    async def book(number: int) -> None: ...

    @book.cancel
    async def cancel(number: int) -> None:
        compensated.append(number)

    async def work() -> list[int]:
        async with tx:
            worker, gid, counts = Worker(tx._opened(), tx._participants), tx._opened().new_gid(), []
            for pause_s in REPORT_DELAY_S / 2, 1, 1:
                task_count = len(asyncio.all_tasks())
                for number in 2 * list(range(100)):
                    worker._begin(gid, False, pack(Branch(f"book.{number}", Mode.ACTION, "", "book", pack(((number,), {})))))
                assert len(asyncio.all_tasks()) - task_count <= ORDERS_MAX
                await asyncio.sleep(pause_s)
                counts.append(len(compensated))
            return counts

    assert [100, 100, 200] == cluster.run(process.spawn(work()))


def test_a_process_with_more_actions_than_a_request_has_elements_receives_orders(cluster: SimulatedCluster) -> None:
    client, process = cluster.client("worker")
    tx, is_compensated = Coordinator(client, service="shop", make_id=lambda size: Random(1).randbytes(size).hex()), asyncio.Event()
    failures = [OSError()]

    async def cancel() -> None:
        if failures:
            raise failures.pop()
        is_compensated.set()

    for number in range(CLIENT_ELEMENTS_MAX):

        async def book() -> None: ...

        book.__name__ = f"book_{number}"
        action = tx.action(book)
        action.cancel(cancel)

    async def work() -> None:
        async with tx, asyncio.timeout(10):
            with pytest.raises(LookupError):
                async with tx.begin():
                    await action()
                    raise LookupError
            await is_compensated.wait()

    cluster.run(process.spawn(work()))


def test_heartbeats_pass_the_backlog_of_their_client(cluster: SimulatedCluster) -> None:
    client, process = cluster.client("worker")

    async def work() -> None:
        log, topics = CoordinatorLog(client, lambda size: "00" * size), Topics(client, "w", str)
        async with log.work([]), topics.status_checks([]):
            for connection in client._network.open_connections():
                connection.pause_writing()
            assert (True, True) == (await log.alive(), await topics.is_known())

    cluster.run(process.spawn(work()))
