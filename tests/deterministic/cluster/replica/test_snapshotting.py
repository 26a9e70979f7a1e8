"""Snapshots of a store that keeps serving, and the state that a node starts with."""

import asyncio
import errno
from itertools import count
from pathlib import Path

import pytest

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.replica.snapshot_transfers import STALL_TIMEOUT_MS
from quorate.cluster.replica.snapshotting import CATCH_UP_FACTOR, REPLAY_FACTOR, REPLAY_S_MIN, RETRY_MS, SnapshotResources
from quorate.cluster.storage.errors import StorageError
from quorate.cluster.storage.files import RealFiles
from quorate.errors import ChangeRefused, Unavailable
from quorate.protocols.core import Configuration, Entry, Kind, Progress, Snapshot
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from tests.deterministic.cluster.replica.pair import BIG, files_of
from tests.support.cluster.node.world import MEMBERS, SNAPSHOT_BYTES, World


@pytest.fixture
async def world(tmp_path: Path) -> World:
    return await World(tmp_path / "n1").begin()


async def test_a_snapshot_holds_exactly_what_was_applied_when_it_was_taken(world: World) -> None:
    await world.commit_words(b"a", b"b")
    taking = asyncio.create_task(world.work.take())
    await asyncio.sleep(0)
    await world.commit_words(b"c")
    snapshot = await taking

    assert (2, 1, MEMBERS) == (snapshot.index, snapshot.term, snapshot.configuration)
    assert b"a\nb\n" == b"".join(world.store.read(snapshot))
    assert [b"a", b"b", b"c"] == world.words.words
    assert [(snapshot,)] == world.core.all("compact")


async def test_a_snapshot_waits_until_its_entries_are_locally_durable(world: World) -> None:
    """A node takes a snapshot only at an index that is durable on its own disk, even if other nodes have committed further."""
    world.core.durable = 1
    await world.commit_words(b"a", b"b")
    taking = asyncio.create_task(world.work.take())
    await asyncio.sleep(0.005)
    await world.commit_words(b"c")

    assert not taking.done()
    assert [b"a", b"b"] == world.words.words, "meanwhile nothing is applied"

    world.core.durable = 3
    snapshot = await taking

    assert 2 == snapshot.index


async def test_a_snapshot_is_taken_automatically_once_the_log_has_grown(world: World) -> None:
    await world.commit_words(b"a")
    world.work.logged(SNAPSHOT_BYTES - 1)

    assert [] == world.tasks

    world.work.logged(1)
    world.work.logged(1)

    assert 1 == len(world.tasks)

    await world.finish()

    assert 1 == world.work.index


async def test_recovered_entries_count_towards_the_snapshot_threshold(tmp_path: Path) -> None:
    """A node that restarts before every snapshot would let its log grow forever."""
    world = World(tmp_path)
    await world.work.attach(world.replica, None, SNAPSHOT_BYTES)
    await world.commit_words(b"a")
    world.work.logged(1)
    await world.finish()

    assert 1 == world.work.index


async def test_a_snapshot_waits_until_the_log_of_an_earlier_incarnation_is_applied(tmp_path: Path) -> None:
    """Found by a chaos run: a node that was killed again and again took one snapshot at each start, of the first entries that it had
    applied again, and then none for a whole length of log. So its log grew, in memory and on the disk."""
    world = World(tmp_path)
    await world.work.attach(world.replica, None, SNAPSHOT_BYTES, 3)
    await world.commit_words(b"a")
    world.work.logged(1)

    assert [] == world.tasks

    await world.commit_words(b"b", b"c")
    world.work.logged(1)
    await world.finish()

    assert 3 == world.work.index


async def test_a_snapshot_that_the_core_ignores_is_retried_early(world: World) -> None:
    """Multi-Paxos does not compact its log with a snapshot from within alpha slots of a membership change."""
    await world.commit_words(b"a")
    world.work.logged(SNAPSHOT_BYTES)
    await world.finish()
    await world.commit_words(b"b")
    world.work.logged(1)

    assert [] == world.tasks, "not at once"

    for _ in range(RETRY_MS // 100 + 1):
        world.pass_time()
    world.work.logged(1)
    await world.finish()

    assert [1, 2] == [snapshot.index for (snapshot,) in world.core.all("compact")]  # type: ignore[attr-defined]

    await world.commit_words(b"c")
    for _ in range(RETRY_MS // 100 + 1):
        world.pass_time()
    world.work.logged(1)

    assert [] == world.tasks, "no third snapshot is taken while two are pending"


async def test_after_compaction_no_snapshot_is_taken_until_the_log_has_grown(world: World) -> None:
    await world.commit_words(b"a")
    world.work.logged(SNAPSHOT_BYTES)
    await world.finish()
    cut = world.effects()
    [(cut.snapshot,)] = world.core.all("compact")  # type: ignore[assignment]
    await world.turn(cut)
    await world.commit_words(b"b")
    for _ in range(RETRY_MS // 100 + 1):
        world.pass_time()
    world.work.logged(SNAPSHOT_BYTES - 1)

    assert [] == world.tasks


async def test_concurrent_and_empty_snapshots_are_refused(world: World) -> None:
    with pytest.raises(ChangeRefused):
        await world.work.take()

    await world.commit_words(b"a")
    first = asyncio.create_task(world.work.take())
    await asyncio.sleep(0)
    with pytest.raises(ChangeRefused):
        await world.work.take()

    assert (await first) == (await world.work.take()), "nothing was applied since"


async def test_a_joiner_without_a_configuration_skips_the_snapshot_and_keeps_running(world: World) -> None:
    world.applier.configuration = Configuration()
    await world.commit_words(b"a")
    world.work.logged(SNAPSHOT_BYTES)
    await world.finish()

    assert 0 == world.work.index
    assert "" == world.replica.failure


async def test_a_full_disk_fails_only_the_snapshot_which_is_retried(tmp_path: Path) -> None:
    files = FaultyFiles(RealFiles())
    world = await World(tmp_path, files=files).begin()
    await world.commit_words(b"a")
    files.faults = Faults(fail_sync=errno.EIO)
    world.work.logged(SNAPSHOT_BYTES)
    await world.finish()

    assert (0, "") == (world.work.index, world.replica.failure)
    assert [] == world.store.list()

    files.faults = Faults()
    world.work.logged(1)

    assert [] == world.tasks, "not at once"

    for _ in range(RETRY_MS // 100 + 1):
        world.pass_time()
    world.work.logged(1)
    await world.finish()

    assert 1 == world.work.index


async def test_a_snapshot_in_progress_is_aborted_when_the_replica_stops(world: World) -> None:
    await world.commit_words(*BIG)
    taking = asyncio.create_task(world.work.take())
    await asyncio.sleep(0)
    world.replica.stop()

    with pytest.raises(Unavailable):
        await taking
    assert [] == files_of(world), "and leaves nothing"


async def test_a_snapshot_overtaken_by_an_installed_one_is_not_reported_to_the_core(world: World) -> None:
    await world.commit_words(*BIG)
    newer = world.written(len(BIG) + 9, b"v")
    taking = asyncio.create_task(world.work.take())
    await asyncio.sleep(0)
    await world.install(newer)
    taken = await taking
    await world.finish()

    assert newer == taken
    assert [] == world.core.all("compact")
    assert [b"v"] == world.words.words


async def test_a_snapshot_stays_consistent_when_the_store_is_replaced_during_encoding(tmp_path: Path) -> None:
    """1. A store of many keys is being encoded, slice by slice.
    2. A peer's snapshot is restored in its place, and writes continue on the new state.
    """
    machine = KeyValueMachine()
    world = await World(tmp_path, machine).begin()
    await world.commit(*(Entry(i, 1, 0, Kind.COMMAND, commands.encode(commands.put(b"k%05d" % i, b"old"))) for i in range(1, 5_001)))
    for _ in range(10_000):
        await asyncio.sleep(0)
    assert 5_000 == world.applier.index
    before = b"".join(machine.freeze()())
    other = KeyValueMachine()
    other.apply(Entry(1, 1, 0, Kind.COMMAND, commands.encode(commands.put(b"k00001", b"new"))))
    with world.store.create(6_000, 1, MEMBERS) as writing:
        for chunk in other.freeze()():
            writing.write(chunk)
        theirs = writing.finish()
    taking = asyncio.create_task(world.work._take())
    await asyncio.sleep(0)
    encoded = [path for path in files_of(world) if path.suffix == ".partial"]
    await world.install(theirs)
    await world.commit(Entry(6_001, 1, 0, Kind.COMMAND, commands.encode(commands.put(b"k00002", b"newer"))))
    await taking
    await world.finish()
    ours = next(snapshot for snapshot in world.store.list() if snapshot.index == 5_000)

    assert encoded, "the first was still being written"
    assert before == b"".join(world.store.read(ours))


async def test_a_snapshot_that_cannot_be_restored_stops_the_replica(world: World) -> None:
    snapshot = world.written(5, b"v")
    files_of(world)[0].write_bytes(b"not one")
    await world.install(snapshot)
    await world.finish()

    assert "DamagedSnapshot" in world.replica.failure


async def test_a_node_begins_with_the_state_of_its_recovered_snapshot(tmp_path: Path) -> None:
    first = World(tmp_path)
    snapshot = first.written(5, b"v", b"w")
    again = await World(tmp_path).begin(snapshot)

    assert [b"v", b"w"] == again.words.words
    assert (5, 5, MEMBERS) == (again.applier.index, again.work.index, again.applier.configuration)


async def test_a_missing_recovered_snapshot_is_an_error_with_its_file(tmp_path: Path) -> None:
    world = World(tmp_path)
    with pytest.raises(StorageError, match="missing"):
        await world.begin(Snapshot("5-1-00000000", 5, 1, MEMBERS, 10, 1))


async def apply_slowly(world: World, duration_s: float) -> None:
    """Applies a small entry that takes this long, and lets a snapshot that is due finish."""
    readings = iter([0.0])
    world.applier._work_s = lambda: next(readings, duration_s)
    await world.commit_words(b"a")
    world.pass_time()
    await world.finish()


async def test_a_snapshot_is_due_once_a_replay_would_take_several_times_as_long_as_the_snapshot(tmp_path: Path) -> None:
    world = await World(tmp_path, shared=SnapshotResources(lambda work: work(), count().__next__)).begin()  # A word takes 1 s to encode.
    indexes = []
    for duration_s in (0.6 * REPLAY_S_MIN, 0.6 * REPLAY_S_MIN, 2 * REPLAY_FACTOR - 0.1, 0.2):
        await apply_slowly(world, duration_s)
        indexes.append(world.work.index)

    assert [0, 2, 2, 4] == indexes


async def test_an_expensive_replay_is_followed_by_a_snapshot_without_any_new_write(tmp_path: Path) -> None:
    world = World(tmp_path)
    await world.work.attach(world.replica, None, 0, 2)
    await apply_slowly(world, 2 * REPLAY_S_MIN)
    await apply_slowly(world, 0)

    assert [2] == [snapshot.index for snapshot in world.store.list()]


async def test_many_groups_share_the_replay_time_that_is_not_worth_a_snapshot(tmp_path: Path) -> None:
    world = await World(tmp_path, shared=SnapshotResources(lambda work: work(), group_count=1_000)).begin()
    await apply_slowly(world, REPLAY_S_MIN / 4)

    assert 1 == world.work.index


@pytest.mark.parametrize("end", ["caught up", "dead", "removed", "stuck", "too slow", "low disk", "damaged file"])
async def test_the_log_is_kept_for_the_receiver_of_a_snapshot_within_bounds(world: World, end: str) -> None:
    await world.commit_words(b"a")
    world.work.send("n2", sent := await world.work.take())
    world.core.progress["n2"] = Progress(0, "snapshot")
    for match in range(1, 4):
        await world.commit_words(b"b")
        newest = await world.work.take()
        world.core.progress["n2"] = Progress(match, "replicate")
        for _ in range(STALL_TIMEOUT_MS // 200):
            world.pass_time()

    assert [(sent,)] == world.core.all("compact")
    assert [sent, newest] == world.store.list()
    assert 0 < world.work.uncovered_bytes, "the quota counts the entries"

    match end:
        case "caught up":
            world.core.progress["n2"] = Progress(newest.index, "replicate")
        case "dead":
            world.core.progress["n2"] = Progress(3, "replicate", recently_active=False)
        case "removed":
            world.core.progress.clear()
        case "too slow":
            world.work.logged(CATCH_UP_FACTOR * SNAPSHOT_BYTES)
        case "low disk":
            await world.work.free_space(0)
        case "damaged file":
            await world.work.repair(sent)
    for _ in range(STALL_TIMEOUT_MS // 100 if end == "stuck" else 1):
        world.pass_time()
    await world.finish()

    assert [(sent,), (newest,)] == world.core.all("compact")


@pytest.mark.parametrize(("applying_s", "chunk_count"), [(0, 1), (0.001, 4), (10, 7)])
async def test_a_step_of_a_snapshot_keeps_up_with_applying_for_one_time_slice(world: World, applying_s: float, chunk_count: int) -> None:
    world.shared.work_s, numbers = count(step=0.0003).__next__, count()
    steps = world.work._collect(b"x" for _ in numbers)
    next(steps)
    world.applier.applying_s += applying_s
    next(steps)

    assert 1 + chunk_count == next(numbers)
