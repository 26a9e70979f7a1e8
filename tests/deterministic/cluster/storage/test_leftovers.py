"""A directory that was copied over an earlier copy of itself opens, unless the leftover files could be taken for its log."""

from copy import deepcopy
from random import Random

import pytest

from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import DamagedLog
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.protocols.core import Configuration, Effects, Entry, Kind, Snapshot
from tests.support.cluster.storage.world import OPTIONS, ManualLoop


def opened(files, seed=0):
    return DataDirectory.open("/data", cluster="c", node="n1", engine="raft", files=files, rng=Random(seed))


def written(files, count, *, is_clean=True, seed=0):
    """Returns a copy of the disk after `count` more entries, of which the log keeps the last five."""
    with opened(files := deepcopy(files), seed) as directory:
        journal = directory.open_journal(ManualLoop(), OPTIONS)
        directory.begin_run(journal)
        for index in range(journal.sequence + 1, journal.sequence + 1 + count):
            snapshot = Snapshot("s", index - 5, 1, Configuration()) if index > 5 else None
            journal.group("default").write(Effects(index, entries=[Entry(index, 1, 0, Kind.COMMAND, bytes(900))], snapshot=snapshot), id)
            journal.step()
        directory.high_water.save({directory.storage: directory.runs[-1]._replace(sequence=journal.sequence)})
        if is_clean:
            directory.close_journal(journal)
    return files


def copied(*passes):
    files = deepcopy(passes[-1])
    files._files = {path: bytearray(data) for each in passes for path, data in each._files.items()}
    return files


def indexes(files):
    with opened(files) as directory:
        journal = directory.open_journal(ManualLoop(), OPTIONS)
        directory.begin_run(journal)
        return [entry.index for entry in journal.group("default").load().entries]


@pytest.mark.parametrize("is_clean", [True, False])
def test_freed_segments_and_an_old_clean_mark_are_ignored_and_later_removed(is_clean):
    first = written(MemoryFiles(), 5)
    for count in range(1, 25):
        both = copied(first, written(first, count, is_clean=is_clean))
        assert list(range(count + 1, count + 6)) == indexes(both)
    assert not written(both, 10).exists("/data/wal/segment-0000000001.wal")


def test_leftovers_do_not_hide_a_missing_segment():
    second = written(first := written(MemoryFiles(), 5), 30)
    for path in [path for path in second._files if "segment-" in path]:
        (both := copied(first, second)).remove(path)
        with pytest.raises(DamagedLog):
            indexes(both)


def test_the_later_segments_of_a_trial_run_or_of_another_log_are_not_used():
    first = written(MemoryFiles(), 5, is_clean=False)
    other, own = written(MemoryFiles(), 60, is_clean=False, seed=1), written(first, 1, is_clean=False)
    with pytest.raises(DamagedLog):
        indexes(copied(written(first, 60, is_clean=False), own))
    with opened(own) as directory:  # Small batches reach a high sequence number in the first segments.
        directory.high_water.save({directory.storage: directory.runs[-1]._replace(sequence=60)})
    with pytest.raises(DamagedLog):
        indexes(copied(other, own))


def test_the_suspension_of_an_earlier_storage_id_is_ignored():
    with opened(first := written(MemoryFiles(), 1)) as directory:
        directory.suspend("an older copy", is_lasting=True)
    assert ["an older copy"] * 2 == [opened(first).suspension for _ in range(2)]

    assert "" == opened(copied(first, written(MemoryFiles(), 1, seed=1))).suspension
