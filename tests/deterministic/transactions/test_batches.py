"""The coordinator commands of one loop iteration share a log entry, and each keeps its own result, error and deadline."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from random import Random

import pytest
from msgpack import packb, unpackb

from quorate.cluster.node.capacity.disk_reserve import _refuse_new_data
from quorate.cluster.replica.replica import Replica
from quorate.errors import BadRequest, Overloaded, QuorateError
from quorate.protocols.core import Entry, Kind
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.transactions.model.batches import COMMAND_BYTES_MAX
from quorate.transactions.model.commands import BATCH_COUNT_MAX, Command
from quorate.transactions.model.encoding import ResultTag, stamped
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP, Branch, Mode
from quorate.transactions.node.coordinator.machine import CoordinatorMachine

BRANCH = Branch("a", Mode.XA, "a")


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with quiet_cluster(1) as cluster:
        assert cluster.run_until(lambda: cluster.leader(GROUP) is not None and leader(cluster).machine.has_clock, 10 * SECOND)
        yield cluster


def leader(cluster: SimulatedCluster) -> Replica:
    return next(replica for replica in cluster.replicas(GROUP) if replica.is_leader)


def run[T](cluster: SimulatedCluster, work: Callable[[CoordinatorLog], Awaitable[T]]) -> T:
    client, process = cluster.client("caller")
    rng = Random(1)

    async def opened() -> T:
        log = CoordinatorLog(client, lambda size: rng.randbytes(size).hex())
        await log.open()
        return await work(log)

    task = process.spawn(opened())
    assert cluster.run_until(task.done, 60 * SECOND)
    return task.result()


async def entries_to_begin(cluster: SimulatedCluster, log: CoordinatorLog, count: int, branch: Branch = BRANCH) -> int:
    """Begins transactions concurrently, and returns the number of log entries that they took."""
    before, gids = leader(cluster).applier.index, [log.new_gid() for _ in range(count)]
    await asyncio.gather(*(log.begin(gid, [branch], phases=2, lasts=30) for gid in gids))
    assert set(gids) <= leader(cluster).machine.unfinished.keys()
    return leader(cluster).applier.index - before


@pytest.mark.full
def test_small_commands_of_one_iteration_share_log_entries(cluster: SimulatedCluster) -> None:
    async def work(log: CoordinatorLog) -> list[int]:
        small = [await entries_to_begin(cluster, log, count) for count in (1, 20, BATCH_COUNT_MAX + 2)]
        return [*small, await entries_to_begin(cluster, log, 3, BRANCH._replace(arguments=bytes(COMMAND_BYTES_MAX)))]

    assert [1, 1, 2, 3] == run(cluster, work)


def test_each_command_keeps_its_own_result_error_and_cancellation(cluster: SimulatedCluster) -> None:
    async def work(log: CoordinatorLog) -> list[object]:
        cancelled = asyncio.create_task(log.begin(log.new_gid(), [], phases=2, lasts=30))
        others = asyncio.gather(
            log.commit(log.new_gid(), [BRANCH], timeout=5),
            log.begin("not a gid", [], phases=2, lasts=30),
            log.decide(log.new_gid(), commit=False, timeout=5),
            return_exceptions=True,
        )
        await asyncio.sleep(0)
        cancelled.cancel()
        return list(await others)

    committed, refused, unknown = run(cluster, work)

    assert (Outcome.COMMITTED, "") == committed
    assert isinstance(refused, BadRequest)
    assert (Outcome.ROLLED_BACK, "the coordinator has no record of the transaction") == unknown


def test_a_command_outlasts_the_shorter_deadline_of_another_in_its_batch(cluster: SimulatedCluster) -> None:
    async def work(log: CoordinatorLog) -> tuple[Outcome, str]:
        cluster.cut(cluster.links())
        hasty, patient = (asyncio.create_task(log.commit(log.new_gid(), [BRANCH], timeout=timeout)) for timeout in (0.2, 20))
        await asyncio.wait([hasty], timeout=0.5)
        assert isinstance(hasty.exception(), QuorateError)
        cluster.heal()
        return await patient

    assert (Outcome.COMMITTED, "") == run(cluster, work)


def test_a_decision_is_accepted_while_storage_is_full_although_its_batch_begins_a_transaction(cluster: SimulatedCluster) -> None:
    async def work(log: CoordinatorLog) -> list[object]:
        await log.begin(gid := log.new_gid(), [BRANCH], phases=2, lasts=30)
        replica = leader(cluster)
        replica.restrict(lambda envelope: _refuse_new_data(replica, "all", envelope))
        beginning = asyncio.create_task(log.begin(log.new_gid(), [BRANCH], phases=2, lasts=3))
        deciding = asyncio.create_task(log.decide(gid, commit=True, ready=["a"], timeout=3))
        await asyncio.wait([deciding], timeout=0.5)
        return [deciding.result(), *map(type, await asyncio.gather(beginning, return_exceptions=True))]

    assert [(Outcome.COMMITTED, ""), Overloaded] == run(cluster, work)


def test_commands_are_sent_separately_to_a_leader_that_does_not_know_batches(cluster: SimulatedCluster) -> None:
    async def work(log: CoordinatorLog) -> list[int]:
        for replica in cluster.replicas(GROUP):
            replica.machine.version = 0  # Like an older release, the leader now logs a batch, and every replica rejects it.
        return [await entries_to_begin(cluster, log, 5) for _ in range(2)]

    assert [1 + 5, 5] == run(cluster, work)


def test_a_batch_is_an_unknown_command_until_the_log_allows_it() -> None:
    machine, command = CoordinatorMachine(), stamped(1, packb([Command.BATCH, [[Command.IDENTIFY, "id"], 7]]))
    entry = Entry(1, 1, 1, Kind.COMMAND, command)
    assert 0 < machine.version_of(command) <= machine.newest_version

    machine.version = 0
    assert [ResultTag.REFUSED, "not a command of the coordinator: KeyError(10)"] == unpackb(machine.apply(entry))
    machine.version = machine.newest_version
    _, (identity, invalid) = unpackb(machine.apply(entry))
    assert ([ResultTag.OK, "id", 1], ResultTag.REFUSED) == (identity, invalid[0])


@pytest.mark.parametrize("commands", [7, [[Command.IDENTIFY, "id"]] * (BATCH_COUNT_MAX + 1)])
def test_a_malformed_or_oversized_batch_changes_nothing(commands: object) -> None:
    machine = CoordinatorMachine()
    result = unpackb(machine.apply(Entry(1, 1, 1, Kind.COMMAND, stamped(1, packb([Command.BATCH, commands])))))

    assert (ResultTag.REFUSED, "") == (result[0], machine.id)
