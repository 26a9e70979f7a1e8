"""High-water marks and the quarantine of a data directory survive a crash at any step, and never reject a complete log."""

from contextlib import suppress
from itertools import count
from random import Random

import pytest

from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.high_water import MARKS_MAX, SLOT_BYTES, HighWaterFile, Mark, decode_marks, encode_marks, includes
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.cluster.storage.storage_ids import successor_of, supersedes
from quorate.testkit.node_faults.faulty_files import Crash, FaultyFiles

HISTORY = [Mark(3, 33, 10), Mark(5, 55, 20), Mark(5, 55, 30)]


@pytest.mark.parametrize("mark", [Mark(1, 11, 10), Mark(3, 33, 20), Mark(5, 55, 30)])
def test_a_log_includes_each_run_up_to_its_end_and_no_further(mark):
    assert (True, False) == (includes(HISTORY, mark), includes(HISTORY, mark._replace(sequence=mark.sequence + 1)))


@pytest.mark.parametrize("incarnation", [3, 4, 5, 6])
def test_a_log_does_not_include_the_run_of_a_copy(incarnation):
    assert not includes(HISTORY, Mark(incarnation, 99, 10))


def test_no_flipped_bit_in_a_history_is_accepted():
    data = encode_marks(HISTORY, "disk")
    assert HISTORY == decode_marks(data, "disk")
    for bit in range(8 * len(data)):
        with pytest.raises(ValueError, match="checksum"):
            decode_marks((int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)), "disk")


def test_a_damaged_slot_leaves_the_previous_marks_of_the_largest_cluster():
    files = FaultyFiles(MemoryFiles())
    file = HighWaterFile(files, "/marks")
    for number in range(MARKS_MAX + 1):
        file.raise_to(f"{number:0100}", Mark(1 << 19, 1 << 63, 1 << 40))
    file.save(file.marks)
    file.save({})
    files.flip("/marks", 9)

    assert (MARKS_MAX, 2 * SLOT_BYTES) == (len(file.marks), files.open("/marks").size())
    assert file.marks == HighWaterFile(files, "/marks").marks


@pytest.mark.parametrize("first", ["ab12", "ab12+1700000000000@backup"])
def test_only_a_later_id_of_the_same_directory_supersedes(first):
    second = successor_of(first, Random(1))
    ids = [first, f"{first}!", second, f"{second}!", successor_of(second, Random(2))]

    assert all((ids.index(one) > ids.index(other)) == supersedes(one, other) for one in ids for other in ids)
    assert not supersedes(second, "ab11")


def test_a_crash_at_any_step_of_a_quarantine_neither_loses_the_old_files_nor_uses_them():
    def opened():
        return DataDirectory.open("/data", cluster="c", node="n1", engine="raft", files=files, rng=Random(steps))

    for steps in count():
        files = FaultyFiles(below := MemoryFiles())
        with opened() as old:
            below.make_directory("/data/wal")
            below.create("/data/wal/segment")
            old.give_up("a reason", recorded=old.storage, offered=successor_of(old.storage, Random(1)))
        files.crash_at, is_complete = files.step_count + steps, False
        with suppress(Crash), opened():
            is_complete = True
        files.crash(Random(steps))

        with opened() as new:
            assert (True, "a reason") == (supersedes(new.storage, old.storage), new.repair_reason)
        assert (False, True) == (files.exists("/data/wal"), files.exists("/data/damaged/1/wal/segment"))
        assert old.storage.encode() in files.open("/data/damaged/1/identity.json").read(0, 1000)
        if is_complete:
            break
