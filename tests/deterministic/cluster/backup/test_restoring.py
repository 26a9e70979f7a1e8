"""A backup is restored atomically into an empty directory."""

import asyncio
import os
from io import BytesIO
from pathlib import Path
from random import Random
from zlib import crc32

import pytest

from quorate.cluster.backup.restoring import restore
from quorate.cluster.config.settings import ConfigError, GroupConfig, Listener, MemberConfig, NodeConfig
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.snapshot import renumbered
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN
from quorate.cluster.node.restored import STEP, install_restored, renumbered_state, start_index
from quorate.cluster.replica.group_machine import GroupMachine, create_group_envelope
from quorate.cluster.storage.backups import FORMAT, MAGIC, START, BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.directory import BACKUP_SEPARATOR, DataDirectory
from quorate.cluster.storage.errors import DamagedBackup, NewerFormat, WrongDirectory
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.protocols.core import Configuration, Entry, Kind
from quorate.protocols.shared.sessions import open_session, plain
from tests.contracts.machine import digest


def backup(machine: str = "keyvalue", revision: int = 0) -> bytes:
    state = GroupMachine(KeyValueMachine())
    state.inner.begin_anew(revision)
    version = b"\6" + (1).to_bytes(4, "little") * 2
    for index, envelope in enumerate(
        [version, open_session(b"n" * 16, 60_000), create_group_envelope("_x", Configuration()), plain(PUT)], 1
    ):
        state.apply(Entry(index, 1, 0, Kind.COMMAND, envelope))
    written: list[bytes] = []
    writer = BackupWriter(written.append, BackupHeader("old", "raft", "n1", "1.0", NOW_MS - 1, is_of_disk=False))
    writer.begin(GroupHeader("default", machine, 4, 1))
    for part in state.freeze()():
        writer.add(part)
    writer.end()
    writer.finish()
    return b"".join(written)


PUT = commands.encode(commands.put(b"k", b"v"))
NOW_MS = 1_800_000_000_000


def config(data: Path) -> NodeConfig:
    place = Listener(listen="127.0.0.1:0")
    members = {"n1": MemberConfig(number=1, peer="127.0.0.1:1", client="127.0.0.1:1")}
    return NodeConfig(cluster="new", node="n1", data=data, peer=place, client=place, members=members)


def held(data: Path) -> list[str]:
    return sorted(set(os.listdir(data)) - {"lock"}) if data.exists() else []


async def test_a_restored_store_has_the_keys_and_no_sessions_or_history(tmp_path: Path) -> None:
    restore(BytesIO(backup()).read, "b", config(tmp_path))

    assert ["identity.json", "restored.backup"] == held(tmp_path)
    assert not (tmp_path / "restored.backup").stat().st_mode & 0o007
    assert {"default": (NOW_MS * 1000, 1)} == await first_start(config(tmp_path), NOW_MS)


async def first_start(settings: NodeConfig, unix_ms: int) -> dict[str, tuple[int, int]]:
    """Installs the backup as a node does. Returns the index and the number of keys that each group begins with."""
    begins: dict[str, tuple[int, int]] = {}
    with DataDirectory.open(settings.data, cluster="new", node="n1", engine="raft", unix_ms=unix_ms) as directory:
        journal = directory.open_journal(asyncio.get_running_loop())
        members = settings.configuration({"n1": directory.storage})
        journal.group("default").load()
        assert await install_restored(directory, journal, members)
        for group in ("default", *settings.groups):
            snapshot, keys = journal.group(group).load().snapshot, KeyValueMachine()
            assert snapshot is not None
            machine = GroupMachine(keys)
            list(machine.restore(SnapshotStore(directory.snapshots_path(group)).read(snapshot)))
            assert (0, members, 0, {}) == (snapshot.term, snapshot.configuration, len(machine), machine.created_groups)
            assert snapshot.index == keys.revision == keys.history.compacted
            begins[group] = snapshot.index, len(keys.store.records)
        directory.close_journal(journal)
    return begins


@pytest.mark.parametrize(
    ("backup_index", "formed_unix_ms", "expected"),
    [
        pytest.param(4, NOW_MS + 1, (NOW_MS + 1) * 1000, id="a cluster that was never restored"),
        pytest.param(NOW_MS * 1000 - 9, NOW_MS + 1, (NOW_MS + 1) * 1000, id="a restored cluster"),
        pytest.param(NOW_MS * 2000, NOW_MS + 7, NOW_MS * 2000 + 7000, id="a cluster that was restored with clocks that were ahead"),
        pytest.param(4, NOW_MS - 1, (NOW_MS - 1) * 1000, id="clocks slightly behind the backup"),
        pytest.param(4, 0, 4 + STEP, id="clocks that were never set"),
        pytest.param(NOW_MS * 1000 - 9, 0, NOW_MS * 1000 - 9 + STEP, id="clocks that were never set, and a restored cluster"),
        pytest.param(4, CHOSEN_LEASE_ID_MIN // 1000, 4 + STEP, id="clocks that would reach the lease ids that callers choose"),
    ],
)
def test_a_log_begins_at_the_current_time_and_always_above_the_backup(backup_index: int, formed_unix_ms: int, expected: int) -> None:
    assert expected == start_index(backup_index, taken_unix_ms=NOW_MS, formed_unix_ms=formed_unix_ms)


@pytest.mark.parametrize(("unix_ms", "distance"), [(NOW_MS, 1_000), (1, STEP)])
async def test_a_log_begins_above_a_revision_that_batches_have_raised_beyond_the_index(tmp_path: Path, unix_ms: int, distance: int) -> None:
    revision = NOW_MS * 2000
    restore(BytesIO(backup(revision=revision - 1)).read, "b", config(tmp_path))

    assert {"default": (revision + distance, 1)} == await first_start(config(tmp_path), unix_ms)


async def test_a_group_that_the_backup_lacks_begins_empty_at_the_current_time(tmp_path: Path) -> None:
    settings = config(tmp_path).model_copy(update={"groups": {"orders": GroupConfig()}})
    restore(BytesIO(backup()).read, "b", settings)

    assert {"default": (NOW_MS * 1000, 1), "orders": (NOW_MS * 1000, 0)} == await first_start(settings, NOW_MS)


def test_nodes_that_add_different_groups_do_not_count_as_holding_the_same_backup(tmp_path: Path) -> None:
    origins = []
    for name, groups in (("a", {}), ("b", {"orders": GroupConfig()}), ("c", {"orders": GroupConfig()})):
        restore(BytesIO(backup()).read, "b", config(tmp_path / name).model_copy(update={"groups": groups}))
        with DataDirectory.open(tmp_path / name, cluster="new", node="n1", engine="raft") as directory:
            origins.append(directory.storage.partition(BACKUP_SEPARATOR)[2])

    assert origins[0] != origins[1] == origins[2]


async def test_a_directory_that_an_older_release_prepared_begins_at_the_index_that_it_holds(tmp_path: Path) -> None:
    """Other members may run that release, which installs the file as it is."""
    source = BackupReader(BytesIO(backup()).read, "b")
    writer = BackupWriter((file := BytesIO()).write, source.header)
    for group in source.groups():
        writer.begin(GroupHeader(group.group, group.machine, STEP, 0))
        writer.add(b"".join(renumbered_state(source, group, STEP)))
        writer.end()
    writer.finish()
    (tmp_path / "restored.backup").write_bytes(file.getvalue())
    identity = {"format": 3, "cluster": "new", "engine": "raft", "node": "n1", "storage": f"{'0' * 32}@{source.fingerprint}"}
    DataDirectory(str(tmp_path), RealFiles(), Random(0), lambda: None).metadata.write("identity.json", identity)

    assert {"default": (STEP, 1)} == await first_start(config(tmp_path), NOW_MS)


def test_renumbering_snapshot_bytes_equals_renumbering_the_machine() -> None:
    machine, copy = KeyValueMachine(), KeyValueMachine()
    operations = [commands.lease_grant(9_000), commands.put("k", "v", lease=1), commands.prepare("branch", 1, [], [], [(b"w", b"v", 0)])]
    for index, operation in enumerate([*operations, commands.limit_history(500_000, 1 << 30)], 1):
        assert decoding.error_of(machine.apply(Entry(index, 1, 0, Kind.COMMAND, commands.encode(operation)))) is None
    list(copy.restore(renumbered(machine.freeze()(), STEP)))
    machine.begin_anew(STEP)

    assert digest(machine) == digest(copy)
    assert (500_000, 1 << 30) == copy.history.limits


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
    with pytest.raises(ConfigError, match="uses state machine 'topics' in the backup, but 'keyvalue' in the configuration"):
        restore(BytesIO(backup("topics")).read, "b", config(tmp_path))

    assert [] == held(tmp_path)


def test_a_nonempty_directory_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "identity.json").write_text("mine")
    with pytest.raises(WrongDirectory, match="only into an empty directory"):
        restore(BytesIO(backup()).read, "b", config(tmp_path))

    assert "mine" == (tmp_path / "identity.json").read_text()


def test_a_node_does_not_start_empty_where_a_restoration_was_interrupted(tmp_path: Path) -> None:
    (tmp_path / "restored.backup.partial").touch()
    with pytest.raises(WrongDirectory, match="`quorate restore` was interrupted; empty"):
        DataDirectory.open(tmp_path, cluster="new", node="n1", engine="raft")


async def test_a_restore_is_repeated_after_a_crash_during_the_first_start(tmp_path: Path) -> None:
    restore(BytesIO(backup()).read, "b", config(tmp_path))
    kept = (tmp_path / "restored.backup").read_bytes()
    first = await first_start(config(tmp_path), NOW_MS)
    (tmp_path / "restored.backup").write_bytes(kept)  # as if its removal had not reached the disk

    assert {"default": (NOW_MS * 1000, 1)} == first == await first_start(config(tmp_path), NOW_MS + 60_000)
    assert not (tmp_path / "restored.backup").exists()


def test_a_node_that_would_wait_to_be_added_is_not_restored(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="join = true"):
        restore(BytesIO(backup()).read, "b", config(tmp_path).model_copy(update={"join": True}))

    assert [] == held(tmp_path)
