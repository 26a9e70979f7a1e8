"""Groups on one log: shared syncs, released segments, failures that stop everything, real threads."""

import asyncio
from contextvars import ContextVar
from errno import EIO, ENOSPC
from functools import partial
from pathlib import Path

import pytest

from quorate.cluster.storage import journal
from quorate.cluster.storage.commit import MERGE_BYTES_MAX
from quorate.cluster.storage.errors import LogFailed
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.storage.journal import JournalOptions, WriteAheadLog
from quorate.cluster.storage.recovery import read_bodies
from quorate.cluster.storage.retention import GroupRetention
from quorate.cluster.storage.segments import Segments
from quorate.protocols.core import Effects
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from tests.contracts.storage import Promised, batch, entry, ignore_result, indexes, snapshot
from tests.support.cluster.storage.world import JournalWorld


def faulty(directory: Path) -> tuple[JournalWorld, FaultyFiles]:
    files = FaultyFiles(RealFiles(), sync_below=False)
    return JournalWorld(str(directory), files), files


def test_writes_queued_during_a_sync_share_the_next_sync(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    acknowledged: list[tuple[str, int]] = []

    def acknowledge(group: str, serial: int) -> None:
        acknowledged.append((group, serial))

    for serial in range(1, 6):
        for group in ("a", "b", "c"):
            world.storage(group).write(batch(serial, entry(serial)), partial(acknowledge, group))
    world.journal.step()
    world.loop.run()
    counters = world.journal.counters

    assert (1, 15, 14) == (counters.sync_count, counters.record_count, counters.merged_count)
    assert [("a", 5), ("b", 5), ("c", 5)] == acknowledged  # one call per group and sync
    assert 0 == counters.queue_bytes


def test_one_device_write_takes_a_bounded_amount(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path), options=JournalOptions(threads=False))
    for serial in range(1, 6):
        world.storage("g").write(batch(serial, entry(serial, 1, bytes(MERGE_BYTES_MAX // 2))), ignore_result)
    world.settle()

    assert 3 == world.journal.counters.sync_count


def test_a_batch_larger_than_a_segment_gets_a_larger_segment(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    world.storage("g").write(batch(1, entry(1, 1, bytes(50_000))), ignore_result)
    world.settle()
    world.crash()

    assert 50_000 == len(world.storage("g").load().entries[0].data)


def test_packed_entries_are_written_without_repacking(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    effects = batch(1, entry(1, 1, b"packed once"), entry(2))
    world.storage("g").write(effects, ignore_result)
    world.settle()

    assert effects.packed in Path(f"{world.directory}/segment-0000000001.wal").read_bytes()


def test_entries_that_came_without_a_blob_are_packed(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    world.storage("g").write(Effects(1, entries=[entry(1)]), ignore_result)
    world.settle()
    world.crash()

    assert [(1, 1)] == indexes(world.storage("g").load())


def test_a_barrier_behind_a_sync_completes_with_that_sync(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    acknowledged: list[int] = []
    world.storage("g").write(batch(1, entry(1)), acknowledged.append)
    world.storage("g").write(batch(2), acknowledged.append)
    world.journal.step()
    world.storage("g").write(batch(3, entry(2)), acknowledged.append)
    world.storage("g").write(batch(4), acknowledged.append)
    world.loop.run()
    first = list(acknowledged)
    world.settle()

    assert [2] == first
    assert [2, 4] == acknowledged


def test_unused_segments_are_recycled_and_the_log_stays_small(tmp_path: Path) -> None:
    """This holds even if a group writes in every batch, and made its promise long ago."""
    world = JournalWorld(str(tmp_path))
    fill(world, 1, 200)
    names = sorted(path.name for path in Path(world.directory).iterdir())
    world.crash()

    assert world.journal.recovery.oldest > 20
    assert len(names) <= 4, names
    busy = world.storage("busy").load()
    assert (Promised(4, "n3"), [(199, 1)]) == (busy.promise, indexes(busy))


def fill(world: JournalWorld, first: int, last: int) -> None:
    """A busy group writes entries first to last - 1, about seven to a segment, and takes a snapshot of each."""
    for index in range(first, last):
        mark = snapshot(index - 1) if index > 1 else None
        promise = Promised(4, "n3") if index == 1 else None
        world.storage("busy").write(batch(index, entry(index, 1, b"x" * 500), snapshot=mark, promise=promise), ignore_result)
        world.settle()


def test_a_group_that_left_only_a_mark_or_a_truncation_keeps_them(tmp_path: Path) -> None:
    """The truncation is in a later segment than the entries that it removed, and that segment has no entries."""
    world = JournalWorld(str(tmp_path))
    world.storage("marked").write(batch(1, snapshot=snapshot(9)), ignore_result)
    world.storage("cut").write(batch(1, *[entry(index) for index in range(1, 10)]), ignore_result)
    fill(world, 1, 10)
    world.storage("cut").write(batch(2, truncate=6), ignore_result)
    fill(world, 10, 120)
    world.crash()

    assert world.journal.recovery.oldest > 10
    assert snapshot(9) == world.storage("marked").load().snapshot
    assert [(index, 1) for index in range(1, 7)] == indexes(world.storage("cut").load())


def test_an_idle_group_does_not_hold_old_segments(tmp_path: Path) -> None:
    """Its promise, mark and remaining entries are rewritten in the order that recovery needs."""
    world = JournalWorld(str(tmp_path))
    world.storage("idle").write(batch(1, *[entry(index) for index in range(1, 10)], promise=Promised(3, "n2")), ignore_result)
    world.storage("idle").write(batch(2, entry(7, 5), truncate=6, snapshot=snapshot(4)), ignore_result)
    world.storage("voted").write(batch(1, promise=Promised(9, None)), ignore_result)
    fill(world, 1, 200)
    rewritten = world.journal.counters.rewritten_count
    world.crash()
    idle, voted = world.storage("idle").load(), world.storage("voted").load()

    assert world.journal.recovery.oldest > 15
    assert rewritten > 4
    assert (Promised(3, "n2"), snapshot(4), [(5, 1), (6, 1), (7, 5)]) == (idle.promise, idle.snapshot, indexes(idle))
    assert Promised(9, None) == voted.promise


LARGE_COUNT = 14
"""The number of entries of 500 bytes that fill two segments."""


def bytes_added_by_a_large_idle_group(directory: Path, *, takes_snapshots: bool) -> tuple[int, JournalWorld]:
    """Returns how many more bytes a busy group's writes cost while a large group is idle, and the world that has the large group."""
    alone, world = JournalWorld(str(directory / "alone")), JournalWorld(str(directory / "shared"))

    def take_snapshot(sizes: dict[str, int]) -> None:
        if takes_snapshots and "large" in sizes:
            world.storage("large").write(batch(LARGE_COUNT + 1, snapshot=snapshot(LARGE_COUNT)), ignore_result)

    world.journal.on_held_back = take_snapshot
    for index in range(1, LARGE_COUNT + 1):
        world.storage("large").write(batch(index, entry(index, 1, b"x" * 500)), ignore_result)
        world.settle()
    before = world.journal.counters.byte_count
    fill(alone, 1, 300)
    fill(world, 1, 300)
    return world.journal.counters.byte_count - before - alone.journal.counters.byte_count, world


def test_a_large_idle_group_is_asked_for_a_snapshot_instead_of_being_copied(tmp_path: Path) -> None:
    added, world = bytes_added_by_a_large_idle_group(tmp_path, takes_snapshots=True)

    assert added < LARGE_COUNT * 500
    assert world.journal.segment_count <= world.options.segments_max + 1


def test_a_large_idle_group_that_takes_no_snapshot_is_copied_at_a_small_share_of_the_writes(tmp_path: Path) -> None:
    added, world = bytes_added_by_a_large_idle_group(tmp_path, takes_snapshots=False)
    world.crash()

    assert LARGE_COUNT * 500 < added < 300 * 500 / 6
    assert world.journal.recovery.oldest > 20
    assert [(index, 1) for index in range(1, LARGE_COUNT + 1)] == indexes(world.storage("large").load())


def test_a_segment_is_read_once_for_all_idle_groups_in_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world, read = JournalWorld(str(tmp_path)), []

    def recorded(segments: Segments, number: int) -> list[memoryview]:
        read.append(number)
        return read_bodies(segments, number)

    monkeypatch.setattr(journal, "read_bodies", recorded)
    for number in range(8):
        world.storage(f"idle{number}").write(batch(1, entry(1, number + 1)), ignore_result)
    fill(world, 1, 45)
    world.crash()

    assert 1 == read.count(1)
    assert world.journal.recovery.oldest > 1
    assert [[(1, number + 1)] for number in range(8)] == [indexes(world.storage(f"idle{number}").load()) for number in range(8)]


@pytest.mark.interpreted("patches GroupRetention.oldest")
def test_a_write_does_not_examine_the_other_groups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world, examined, oldest = JournalWorld(str(tmp_path)), set(), GroupRetention.oldest
    for number in range(8):
        world.storage(f"idle{number}").write(batch(1, entry(1)), ignore_result)
    fill(world, 1, 3)

    def recorded(kept: GroupRetention, current: int) -> int:
        examined.add(kept.name)
        return oldest(kept, current)

    monkeypatch.setattr(GroupRetention, "oldest", recorded)
    fill(world, 3, 4)

    assert 1 == len(examined)


def test_a_group_that_still_writes_is_reported_and_not_copied(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    reports: list[dict[str, int]] = []
    world.journal.on_held_back = reports.append
    for index in range(1, 60):
        world.storage("large").write(batch(index, entry(index, 1, b"x" * 500)), ignore_result)
        world.settle()

    assert 0 == world.journal.counters.rewritten_count
    assert [{"large": 3 * 4096}, {"large": 4 * 4096}] == reports[:2]


def test_a_rarely_written_group_without_snapshots_is_eventually_copied(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    for index in range(1, 40):
        world.storage("seldom").write(batch(index, entry(index)), ignore_result)
        fill(world, 7 * index - 6, 7 * index + 1)
        assert world.journal.segment_count <= 3 * world.options.segments_max + 1
    world.crash()

    assert [(index, 1) for index in range(1, 40)] == indexes(world.storage("seldom").load())


def test_a_rewrite_that_a_new_write_overtook_is_dropped(tmp_path: Path) -> None:
    """1. The log requests a rewrite. 2. The group writes. 3. The rewrite, now stale, reaches the log."""
    world = JournalWorld(str(tmp_path))
    world.storage("idle").write(batch(1, entry(1), entry(2), promise=Promised(1, None)), ignore_result)
    serial = 0
    for serial in range(2, 60):
        index = serial - 1
        mark = snapshot(index - 1) if index > 1 else None
        world.storage("busy").write(batch(serial, entry(index, 1, b"x" * 500), snapshot=mark), ignore_result)
        world.storage("idle").write(batch(serial, entry(2, serial), promise=Promised(serial, None)), ignore_result)
        world.settle()
    world.crash()
    idle = world.storage("idle").load()

    assert (Promised(serial, None), [(1, 1), (2, serial)]) == (idle.promise, indexes(idle))


@pytest.mark.parametrize("entries", [0, 1])
def test_a_write_during_a_segment_roll_takes_precedence_over_the_rewrite(tmp_path: Path, entries: int) -> None:
    """1. the log's thread opens a segment; 2. meanwhile the group writes; 3. the thread queues the rewrite behind it: one batch."""
    world, files = faulty(tmp_path)
    newest = rolls = 0

    def meanwhile(step: str) -> None:
        nonlocal newest, rolls
        if step.startswith("rename") and f" to {world.directory}/segment" in step:
            rolls += 1
            if rolls % world.options.segments_max == 0:  # just when what it wrote last is rewritten
                newest += 1
                world.storage("idle").write(batch(newest, *[entry(1, newest)][:entries], promise=Promised(newest, None)), ignore_result)

    files.trace = meanwhile
    fill(world, 1, 120)
    world.crash()
    back = world.storage("idle").load()

    assert newest > 4
    assert (Promised(newest, None), [(1, newest)][:entries]) == (back.promise, indexes(back))


@pytest.mark.parametrize(
    "faults", [Faults(fail_write=EIO), Faults(fail_sync=EIO), Faults(fail_write=ENOSPC), Faults(fail_sync=ENOSPC)], ids=repr
)
def test_after_a_failed_write_or_sync_nothing_is_acknowledged_or_written(tmp_path: Path, faults: Faults) -> None:
    world, files = faulty(tmp_path)
    failures: list[LogFailed] = []
    acknowledged: list[int] = []
    world.journal.on_failed = failures.append
    storage = world.storage("g")
    storage.write(batch(1, entry(1)), acknowledged.append)
    world.settle()
    files.faults = faults
    storage.write(batch(2, entry(2)), acknowledged.append)
    storage.write(batch(3), acknowledged.append)
    world.journal.step()
    storage.write(batch(4, entry(3)), acknowledged.append)  # before the event loop is notified
    world.settle()
    steps = files.step_count
    files.faults = Faults()  # the disk recovers, but too late
    storage.write(batch(5, entry(4)), acknowledged.append)
    storage.write(batch(6), acknowledged.append)
    world.settle()

    assert [1] == acknowledged
    assert 1 == len(failures)
    assert "segment-0000000001.wal" in str(failures[0])
    assert not failures[0].definite
    assert steps == files.step_count
    assert 3 == world.journal.counters.refused_count
    assert world.journal.close() is None
    files.crash()
    world.start()
    assert [(1, 1)] == indexes(world.storage("g").load())


def test_a_full_disk_is_detected_at_segment_creation_before_any_acknowledgement(tmp_path: Path) -> None:
    world, files = faulty(tmp_path)
    failures: list[LogFailed] = []
    acknowledged: list[int] = []
    world.journal.on_failed = failures.append
    files.faults.free_bytes = 6000  # one segment more, not two
    for serial in range(1, 100):
        world.storage("g").write(batch(serial, entry(serial, 1, b"x" * 500)), acknowledged.append)
        world.settle()
    files.crash()
    world.start()

    assert "No space left" in str(failures[0])
    assert 0 < len(acknowledged) < 20
    assert [(serial, 1) for serial in acknowledged] == indexes(world.storage("g").load())
    assert [] == [name for name in files.list(world.directory) if "spare" in name]


def test_a_stalled_sync_delays_the_answer_and_nothing_else(tmp_path: Path) -> None:
    naps: list[float] = []
    files = FaultyFiles(RealFiles(), sync_below=False, sleep=naps.append)
    world = JournalWorld(str(tmp_path), files)
    files.faults.sync_delay_ms = 250
    world.storage("g").write(batch(1, entry(1)), ignore_result)
    world.settle()

    assert [0.25] == naps


async def test_with_threads_every_write_is_acknowledged_and_recovered(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    options = JournalOptions(segment_bytes=64 << 10, segments_max=3)
    journal = WriteAheadLog.open(str(tmp_path / "wal"), loop, fresh=True, options=options)
    finished = asyncio.Event()
    groups, last = ("a", "b", "c"), 400
    acknowledged = dict.fromkeys(groups, 0)

    def acknowledge(group: str, serial: int) -> None:
        assert serial > acknowledged[group]
        acknowledged[group] = serial
        if set(acknowledged.values()) == {last}:
            finished.set()

    for serial in range(1, last + 1):
        for group in groups:
            mark = snapshot(serial - 2) if serial % 20 == 0 else None
            journal.group(group).write(batch(serial, entry(serial, 1, b"x" * 400), snapshot=mark), partial(acknowledge, group))
        await asyncio.sleep(0)
    await finished.wait()
    position = journal.close()
    counters = journal.counters
    again = WriteAheadLog.open(str(tmp_path / "wal"), loop, fresh=False, clean=position, options=options)
    back = {group: indexes(again.group(group).load()) for group in groups}
    again.close()

    assert position is not None
    assert 3 * last == counters.record_count
    assert 0 == counters.background_failed_count
    assert {group: [(399, 1), (400, 1)] for group in groups} == back


async def test_with_threads_a_write_is_acknowledged_in_the_context_that_opened_the_log(tmp_path: Path) -> None:
    node, seen = ContextVar("node", default=""), asyncio.get_running_loop().create_future()
    node.set("n1")
    journal = WriteAheadLog.open(str(tmp_path / "wal"), asyncio.get_running_loop(), fresh=True)
    journal.group("g").write(batch(1, entry(1, 1, bytes(1 << 20))), lambda _: seen.set_result(node.get()))

    assert "n1" == await seen
    journal.close()


async def test_with_threads_a_failure_is_reported_on_the_event_loop(tmp_path: Path) -> None:
    files = FaultyFiles(RealFiles())
    journal = WriteAheadLog.open(str(tmp_path / "wal"), asyncio.get_running_loop(), fresh=True, files=files)
    failed: asyncio.Future[LogFailed] = asyncio.get_running_loop().create_future()
    journal.on_failed = failed.set_result
    files.faults.fail_sync = EIO
    acknowledged: list[int] = []
    journal.group("g").write(batch(1, entry(1)), acknowledged.append)
    problem = await failed

    assert isinstance(problem.cause, OSError)
    assert (None, []) == (journal.close(), acknowledged)


def test_the_entries_of_a_damaged_segment_are_not_replaced_by_an_incomplete_copy(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    for index in (1, 2):
        world.storage("idle").write(batch(index, entry(index)), ignore_result)
        world.journal.step()
    world.files.flip(world.journal.segment_path(1), world.journal.position.offset - 10)
    fill(world, 1, 100)

    assert 1 in world.journal.segment_numbers
