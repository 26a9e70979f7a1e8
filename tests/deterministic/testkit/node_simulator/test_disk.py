"""The simulated disk: its journal meets the Storage contract, a crash loses unsynced data, and dead processes cannot write."""

from random import Random

import pytest

from quorate.cluster.storage.files import read_file, replace_file
from quorate.cluster.storage.journal import GroupLog, JournalOptions, WriteAheadLog
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, Schedule
from quorate.testkit.node_faults.faulty_files import Crash
from quorate.testkit.node_simulator.disk import JournalSteps, SimulatedDisk
from quorate.testkit.node_simulator.loop import SimulatedLoop
from tests.contracts.storage import StorageContract, StorageWorld, batch, entry, indexes


class DiskWorld:
    """A journal on a simulated disk, stepped in virtual time."""

    def __init__(self) -> None:
        self.loop = SimulatedLoop(Schedule(Random(1)))  # type: ignore[abstract]
        self.crash_count = 0
        self.disk = SimulatedDisk(Random(1), self._crashed)
        self.is_fresh = True
        self.start()

    def _crashed(self) -> None:
        self.crash_count += 1

    def start(self) -> None:
        self.steps = JournalSteps(self.loop, lambda: MILLISECOND)
        options = JournalOptions(segment_bytes=4096, segments_max=3, threads=False, on_put=self.steps.put)
        self.journal = WriteAheadLog.open("/data/wal", self.loop, fresh=self.is_fresh, files=self.disk, options=options, rng=Random(2))
        self.is_fresh = False

    def storage(self, group: str) -> GroupLog:
        return self.journal.group(group)

    def settle(self) -> None:
        while self.loop.ready or self.steps.is_writing:
            self.loop.step()

    def crash(self) -> None:
        self.disk.freeze()
        self.disk.restart()
        self.start()


class TestJournalOnASimulatedDisk(StorageContract):
    @pytest.fixture
    def world(self) -> StorageWorld:
        return DiskWorld()


def test_a_write_is_durable_one_latency_later_and_queued_writes_share_the_sync() -> None:
    world = DiskWorld()
    acknowledged: list[tuple[int, int]] = []
    log = world.storage("g")
    for serial in (1, 2):
        log.write(batch(serial, entry(serial)), lambda serial: acknowledged.append((serial, world.loop.now_ns)))
    world.settle()

    assert [(2, MILLISECOND)] == acknowledged
    assert 1 == world.journal.counters.sync_count


def test_a_crash_during_the_latency_loses_the_write() -> None:
    world = DiskWorld()
    acknowledged: list[int] = []
    world.storage("g").write(batch(1, entry(1)), acknowledged.append)
    world.loop.step()
    world.crash()

    assert ([], []) == (acknowledged, indexes(world.storage("g").load()))


def test_a_write_interrupted_by_a_crash_is_atomic() -> None:
    """Depending on the seed, the crash comes before the write, between write and sync, or after the sync."""
    found: set[int] = set()
    for seed in range(40):
        world = DiskWorld()
        world.storage("g").write(batch(1, entry(1, data=bytes(3_000))), lambda serial: None)
        world.disk._rng.seed(seed)
        world.steps.interrupt(world.disk, Random(seed))
        world.crash()
        recovered = world.storage("g").load().entries
        assert all(bytes(3_000) == each.data for each in recovered)
        found.add(len(recovered))

    assert {0, 1} == found


def test_writes_of_a_dead_process_do_not_reach_the_disk() -> None:
    world = DiskWorld()
    world.disk.freeze()
    with pytest.raises(Crash):
        replace_file(world.disk, "/data/clean.json", b"all is well")
    world.disk.restart()

    assert not world.disk.exists("/data/clean.json")
    assert world.crash_count > 0


def test_in_memory_files_report_missing_and_existing_names() -> None:
    files = MemoryFiles()
    files.create("/a/b").write((b"one", b"two"), 2)
    assert b"\0\0onetwo" == read_file(files, "/a/b")
    assert (["b"], True, False) == (files.list("/a"), files.exists("/a/b"), files.exists("/a/c"))
    with pytest.raises(FileNotFoundError):
        files.open("/a/c")
    with pytest.raises(FileExistsError):
        files.create("/a/b")
    files.rename("/a/b", "/a/c")
    files.open("/a/c").truncate(4)

    assert b"\0\0on" == read_file(files, "/a/c")
