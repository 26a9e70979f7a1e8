"""A rescue returns a state that the cluster had, keeps what is readable, reports every loss, and changes nothing."""

from copy import deepcopy
from errno import EIO
from functools import cache
from io import BytesIO
from random import Random

import pytest

from quorate.cluster.backup.copies import Source
from quorate.cluster.backup.merging import UnrelatedBackups
from quorate.cluster.backup.rescue import rescue
from quorate.cluster.backup.restoring import restore
from quorate.cluster.kv_api import commands
from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import WrongDirectory
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.memory_files import MemoryFile, MemoryFiles
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.protocols.core import Effects, Entry, Kind
from quorate.protocols.fastpaxos.votes import fast_vote
from quorate.protocols.shared.sessions import plain
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.host import EPOCH_MS
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet
from tests.deterministic.cluster.safeguards.backup_campaigns import group_in
from tests.support.cluster.storage.world import ManualLoop

COUNT = 9
SEGMENT = "/data/wal/segment-0000000001.wal"
ENGINES = [pytest.param(engine, marks=() if engine in ("raft", "fastpaxos") else pytest.mark.full) for engine in CONSENSUS]


@cache
def history(engine, nodes):
    """Returns the disks after each third of the writes. Each node takes a snapshot after the first third."""
    with quiet_cluster(1, RunSettings(engine=engine, nodes=nodes, groups=1)) as cluster:
        (client, _), images = cluster.client("c1"), []
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        for number in range(COUNT):
            do(cluster, client.put(f"k{number}", f"<{number}>", timeout=20))
            do(cluster, client.group("g1").put(f"k{number}", "other", timeout=20))
            for name in cluster.hosts if number == 2 else ():
                do(cluster, client.snapshot(name))
            if number % 3 == 2:
                cluster.run_for(SECOND // 2)
                images.append([host.disk.image() for host in cluster.hosts.values()])
        return images


def disks(engine="raft", nodes=3, third=2):
    return deepcopy(history(engine, nodes)[third])


def corrupt(disk, value, path=SEGMENT):
    assert value.encode() in disk._files[path]
    disk._files[path] = disk._files[path].replace(value.encode(), bytes(len(value)))
    return disk


def rescued(*given):
    before, backup = [deepcopy(vars(disk)) for disk in given], BytesIO()
    found = rescue([Source("/data", disk, f"d{at}") for at, disk in enumerate(given)], backup.write, None, taken_unix_ms=EPOCH_MS - 1)
    assert before == [vars(disk) for disk in given]
    return backup.getvalue(), found


def outcome(*given, group="default"):
    """Returns the number of rescued keys, which must be the first ones, and whether a loss is reported."""
    backup, found = rescued(*given)
    state = b"".join(group_in(backup, group).freeze()())
    numbers = [number for number in range(COUNT) if f"k{number}".encode() in state]
    assert list(range(len(numbers))) == numbers
    return len(numbers), bool(found.losses)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_loss_is_reported_unless_a_majority_is_intact_and_current(engine):
    (n1, n2, n3), (old1, old2, _) = disks(engine), disks(engine, third=1)

    assert (COUNT, False) == outcome(n1, n2) == outcome(old1, n2, n3)
    assert (COUNT, True) == outcome(n1) == outcome(n1, n1) == outcome(old1, old2, n3)
    assert (COUNT, False) == outcome(corrupt(n1, "<4>"), n2, n3)


@pytest.mark.parametrize("engine", ENGINES)
def test_logs_that_are_damaged_in_different_places_complete_each_other_and_start_a_cluster(engine):
    n1, n2, _ = disks(engine)
    backup, found = rescued(corrupt(n1, "<4>"), corrupt(n2, "<7>"))
    assert [(4, True), (7, True), (COUNT, True)] == [outcome(n1), outcome(n2), outcome(n1, n2)]
    assert {"default", "g1", "_transactions", "_topics"} == found.contents.groups

    with SimulatedCluster(2, RunSettings(engine=engine, groups=1)) as cluster:
        for host in cluster.hosts.values():
            restore(BytesIO(backup).read, "backup", host.config, files=host.disk.durable)
        cluster.start()
        client, _ = cluster.client("c1")
        assert COUNT == len(do(cluster, client.range(timeout=20)).items)
        assert EPOCH_MS * 1000 <= do(cluster, client.put("new", "1")).revision


@pytest.mark.parametrize("engine", ENGINES)
def test_damage_costs_only_the_later_writes_of_its_own_group(engine):
    [disk] = disks(engine, nodes=1)
    assert (COUNT, False) == outcome(disk)
    assert (COUNT, True) == outcome(corrupt(disk, "<1>")), "the snapshot covers the damage"
    assert [(7, True), (COUNT, True)] == [outcome(corrupt(disk, "<7>")), outcome(disk, group="g1")]
    assert "Group default: log entries" in rescued(disk)[1].losses[0]


def test_the_loss_of_any_file_but_the_log_costs_no_key():
    for path in disks(nodes=1)[0]._files.keys() - {SEGMENT, "/data/identity.json"}:
        [missing], [garbled] = disks(nodes=1), disks(nodes=1)
        missing.remove(path)
        garbled.open(path).write([b"garbage"], 3)
        assert [COUNT, COUNT] == [outcome(missing)[0], outcome(garbled)[0]], path


@pytest.mark.parametrize("count", [10, pytest.param(300, marks=pytest.mark.full)])
@pytest.mark.parametrize("engine", ENGINES)
def test_no_flipped_bit_or_shortened_log_loses_a_key_silently(engine, count):
    for rng in map(Random, range(count)):
        [disk] = disks(engine, nodes=1)
        log = disk._files[SEGMENT]
        offset = rng.randrange(rng.choice([64, log.rindex(b"other"), log.rindex(b"other")]))
        if rng.random() < 0.3:
            del log[offset:]
        else:
            log[offset] ^= 1 << rng.randrange(8)
        kept, is_reported = outcome(disk)
        assert kept >= 3 and (is_reported or kept == COUNT), offset


def test_a_bad_sector_costs_only_its_own_contents(monkeypatch):
    [disk], read = disks(nodes=1), MemoryFile.read

    def fail_in_the_middle(file, offset, size):
        if file._data is disk._files[SEGMENT] and offset <= 500_000 < offset + size:
            raise OSError(EIO, "Input/output error")
        return read(file, offset, size)

    monkeypatch.setattr(MemoryFile, "read", fail_in_the_middle)
    assert (COUNT, False) == outcome(disk)


def test_files_that_were_set_aside_are_found():
    disk = disks()[0]
    disk.move("/data", "/data/damaged/1")
    disk.make_directory("/data/damaged")

    assert (COUNT, True) == outcome(disk)


def test_the_snapshot_of_a_diverged_replica_is_the_last_resort():
    [disk] = disks(nodes=1)
    disk.create("/data/snapshots/default/diverged")

    assert "diverged" not in str(rescued(disk)[1].losses)
    assert "diverged" in str(rescued(corrupt(disk, "<1>"))[1].losses)


@pytest.mark.parametrize(("lead", "expected"), [(0, (COUNT, False)), (1, (0, True))])
def test_a_foreign_snapshot_in_a_damaged_directory_does_not_silently_replace_an_intact_majority(lead, expected):
    n1, n2, n3 = disks()
    group = rescued(n2, n3)[1].groups[0]
    with SnapshotStore("/data/snapshots/default", files=n1).create(group.header.index + lead, group.header.term, group.members) as file:
        file.write(b"".join(GroupMachine(make_machine("keyvalue")).freeze()()))
        file.finish()

    assert expected == outcome(corrupt(n1, "<4>"), n2, n3)


def test_two_copies_that_have_both_been_used_are_reported():
    with SimulatedCluster(2, RunSettings(nodes=1, groups=1)) as cluster:
        cluster.hosts["n1"].disk.restore(fork := disks(nodes=1, third=1)[0])
        cluster.start()
        do(cluster, cluster.client("c1")[0].put("fork", "1", timeout=20))

        found = rescued(fork, *disks(nodes=1))[1]

        assert "different histories" in found.losses[0]
        assert "different histories" not in "".join(found.losses[1:])
        assert "history differs" in found.copies[0].problems[0]


def test_directories_of_two_clusters_or_without_data_are_refused():
    with pytest.raises(UnrelatedBackups, match="only directories of one cluster"):
        rescued(disks()[0], *disks(nodes=1))
    with pytest.raises(WrongDirectory, match="not the data directory"):
        rescued(MemoryFiles())
    with pytest.raises(WrongDirectory, match="no data can be rescued"):
        rescued(logged("raft"))


def command(value):
    return plain(commands.encode(commands.put(value, f"<{value}>")))


def put(index, term, value):
    return Entry(index, term, 0, Kind.COMMAND, command(value))


def fast(slot, value):
    return fast_vote(slot, 1, 0, ord(value), command(value))


def logged(engine, *entries):
    """Returns a disk with one batch for each entry."""
    with DataDirectory.open("/data", cluster="c", node="n1", engine=engine, files=MemoryFiles()) as directory:
        journal = directory.open_journal(ManualLoop(), JournalOptions(segment_bytes=4096, threads=False))
        for serial, entry in enumerate(entries, 1):
            truncate = entry.index - 1 if engine == "raft" else None
            journal.group("default").write(Effects(serial, entries=[entry], truncate=truncate), lambda serial: None)
            journal.step()
        return directory.files


@pytest.mark.parametrize(
    ("engine", "logs", "expected"),
    [
        pytest.param("raft", [[put(1, 1, "a"), put(2, 1, "b")], [put(1, 2, "c")]], "c", id="a later term beats a longer log"),
        pytest.param("raft", [[put(1, 1, "a"), put(1, 2, "x"), put(2, 2, "c")]], "a", id="the damage hides a truncation"),
        pytest.param("multipaxos", [[put(1, 1, "a"), put(3, 2, "d")], [put(1, 2, "b"), put(2, 2, "c")]], "bcd", id="slot by slot"),
        pytest.param("fastpaxos", [[fast(1, "a")], [fast(1, "b")], [fast(1, "b")]], "b", id="the most votes"),
        pytest.param("fastpaxos", [[fast(1, "a"), fast(2, "b")], [fast(1, "b")], [fast(1, "b")]], "b", id="one slot for a value"),
    ],
)
def test_logs_are_combined_as_a_new_leader_would(engine, logs, expected):
    given = [logged(engine, *log) for log in logs]
    machine = group_in(rescued(*(corrupt(disk, "<x>") if b"<x>" in disk._files[SEGMENT] else disk for disk in given))[0], "default")
    state = b"".join(machine.freeze()())

    assert (expected, len(expected)) == ("".join(value for value in "abcd" if f"<{value}>".encode() in state), machine.revision)
