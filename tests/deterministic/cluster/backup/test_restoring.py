"""Restoring: into an empty directory, all of it or nothing."""

import asyncio
import os
from io import BytesIO
from pathlib import Path
from zlib import crc32

import pytest

from quorate.cluster.backup.restoring import AFTER_MAX, STEP, restore
from quorate.cluster.runtime.config import ConfigError, Listener, MemberConfig, NodeConfig
from quorate.cluster.runtime.group_machine import GroupMachine, found
from quorate.cluster.runtime.restored import install_restored
from quorate.cluster.service import commands
from quorate.cluster.service.keyvalue import KeyValueMachine
from quorate.cluster.service.snapshot import digest, renumbered
from quorate.cluster.storage.backups import FORMAT, MAGIC, START, BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.directory import OF_BACKUP, DataDirectory
from quorate.cluster.storage.errors import DamagedBackup, NewerFormat, WrongDirectory
from quorate.cluster.wire.errors import BadRequest
from quorate.protocols.core import Configuration, Entry, Kind
from quorate.protocols.sessions import open_session, plain


def backup(machine: str = "keyvalue") -> bytes:
    state = GroupMachine(KeyValueMachine())
    version = b"\6" + (1).to_bytes(4, "little") * 2
    for index, envelope in enumerate([version, open_session(b"n" * 16, 60_000), found("_x", Configuration()), plain(PUT)], 1):
        state.apply(Entry(index, 1, 0, Kind.COMMAND, envelope))
    written: list[bytes] = []
    writer = BackupWriter(written.append, BackupHeader("old", "raft", "n1", "1.0", 0, is_of_disk=False))
    writer.begin(GroupHeader("default", machine, 4, 1))
    for part in state.freeze()():
        writer.add(part)
    writer.end()
    writer.finish()
    return b"".join(written)


PUT = commands.encode(commands.put(b"k", b"v"))


def config(data: Path) -> NodeConfig:
    place = Listener(listen="127.0.0.1:0")
    members = {"n1": MemberConfig(number=1, peer="127.0.0.1:1", client="127.0.0.1:1")}
    return NodeConfig(cluster="new", node="n1", data=data, peer=place, client=place, members=members)


def held(data: Path) -> list[str]:
    return sorted(set(os.listdir(data)) - {"lock"}) if data.exists() else []


def test_what_is_restored_begins_anew_after_the_next_step(tmp_path: Path) -> None:
    restore(BytesIO(backup()).read, "b", config(tmp_path))

    assert ["identity.json", "restored.backup"] == held(tmp_path)
    assert not (tmp_path / "restored.backup").stat().st_mode & 0o007
    with open(tmp_path / "restored.backup", "rb") as file:
        reader = BackupReader(file.read, "restored")
        machine = GroupMachine(KeyValueMachine())
        for group in reader.groups():
            assert (STEP, 0) == (group.index, group.term)
            for _ in machine.restore(piece for piece in reader.state()):
                pass
    assert (0, {}) == (len(machine), machine.founded)
    assert isinstance(machine.inner, KeyValueMachine)
    assert (STEP, STEP, 1) == (machine.inner.revision, machine.inner.history.compacted, len(machine.inner.store.records))


def two_groups() -> bytes:
    """The default group was restored once, the other is younger."""
    file = BytesIO()
    writer = BackupWriter(file.write, BackupHeader("old", "raft", "n1", "1.0", 0, is_of_disk=False))
    for group, index in (("default", STEP + 4), ("_young", 4)):
        writer.begin(GroupHeader(group, "keyvalue", index, 1))
        writer.add(b"".join(GroupMachine(KeyValueMachine()).freeze()()))
        writer.end()
    writer.finish()
    return file.getvalue()


@pytest.mark.parametrize(
    ("after", "steps", "named"),
    [
        (0, [2, 1], ""),
        (STEP - 1, [2, 1], ""),
        (STEP, [2, 2], f"+{2 * STEP}"),
        (2 * STEP - 1, [2, 2], f"+{2 * STEP}"),
        (2 * STEP, [3, 3], f"+{3 * STEP}"),
        (AFTER_MAX, [8191, 8191], f"+{8191 * STEP}"),
    ],
)
def test_every_group_jumps_beyond_after_and_the_storage_id_says_so(tmp_path: Path, after: int, steps: list[int], named: str) -> None:
    restored = restore(BytesIO(two_groups()).read, "b", config(tmp_path), after=after)

    given = BackupReader(BytesIO(two_groups()).read, "b")
    written = BackupReader(BytesIO((tmp_path / "restored.backup").read_bytes()).read, "restored")
    assert 2 == len([list(given.state()) for _ in given.groups()])
    assert [step * STEP for step in steps] == [group.index for group in written.groups() if list(written.state())]
    assert steps[0] * STEP == restored.revision
    with DataDirectory.open(tmp_path, cluster="new", node="n1", engine="raft") as directory:
        assert given.fingerprint + named == directory.storage.partition(OF_BACKUP)[2]


@pytest.mark.parametrize("after", [-1, AFTER_MAX + 1])
def test_an_after_out_of_bounds_touches_nothing(tmp_path: Path, after: int) -> None:
    with pytest.raises(BadRequest, match="--after takes a revision from 0 to"):
        restore(BytesIO(backup()).read, "b", config(tmp_path / "data"), after=after)

    assert [] == os.listdir(tmp_path)


def test_renumbering_the_bytes_gives_the_state_that_begins_anew() -> None:
    machine, copy = KeyValueMachine(), KeyValueMachine()
    operations = [commands.lease_grant(9_000), commands.put("k", "v", lease=1), commands.prepare("branch", 1, [], [], [(b"w", b"v", 0)])]
    for index, operation in enumerate(operations, 1):
        assert commands.error_of(machine.apply(Entry(index, 1, 0, Kind.COMMAND, commands.encode(operation)))) is None
    list(copy.restore(renumbered(machine.freeze()(), STEP)))
    machine.begin_anew(STEP)

    assert digest(machine) == digest(copy)


def test_a_damaged_backup_leaves_the_directory_empty(tmp_path: Path) -> None:
    with pytest.raises(DamagedBackup):
        restore(BytesIO(backup()[:-1]).read, "b", config(tmp_path))

    assert [] == held(tmp_path)


def test_a_backup_of_a_newer_format_touches_nothing(tmp_path: Path) -> None:
    newer = START.pack(MAGIC, FORMAT + 1, crc32(MAGIC, FORMAT + 1)) + backup()[START.size :]
    with pytest.raises(NewerFormat):
        restore(BytesIO(newer).read, "b", config(tmp_path / "data"))

    assert [] == os.listdir(tmp_path)


def test_the_new_cluster_has_the_same_machines(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has the machine 'topics' in the backup, and 'keyvalue' in the configuration"):
        restore(BytesIO(backup("topics")).read, "b", config(tmp_path))

    assert [] == held(tmp_path)


def test_a_directory_that_holds_anything_is_refused_and_stays_as_it_is(tmp_path: Path) -> None:
    (tmp_path / "identity.json").write_text("mine")
    with pytest.raises(WrongDirectory, match="into an empty directory only"):
        restore(BytesIO(backup()).read, "b", config(tmp_path))

    assert "mine" == (tmp_path / "identity.json").read_text()


def test_a_node_does_not_start_empty_where_a_restoration_was_interrupted(tmp_path: Path) -> None:
    (tmp_path / "restored.backup.partial").touch()
    with pytest.raises(WrongDirectory, match="`quorate restore` was interrupted here"):
        DataDirectory.open(tmp_path, cluster="new", node="n1", engine="raft")


async def test_a_first_start_that_crashed_on_its_way_is_done_again(tmp_path: Path) -> None:
    restore(BytesIO(backup()).read, "b", config(tmp_path))
    kept = (tmp_path / "restored.backup").read_bytes()
    members = config(tmp_path).configuration({"n1": "disk"})
    for is_first in (True, False):
        with DataDirectory.open(tmp_path, cluster="new", node="n1", engine="raft") as directory:
            journal = directory.open_journal(asyncio.get_running_loop())
            journal.group("default").load()
            assert await install_restored(directory, journal, members)
            snapshot = journal.group("default").load().snapshot
            directory.close_journal(journal)
        if is_first:
            (tmp_path / "restored.backup").write_bytes(kept)  # as if its removal had not reached the disk

    assert snapshot is not None
    assert (STEP, 0, members) == (snapshot.index, snapshot.term, snapshot.configuration)
    assert not (tmp_path / "restored.backup").exists()
