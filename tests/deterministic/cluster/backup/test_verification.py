"""A backup that is truncated or corrupted at any position is refused with an explanation."""

from io import BytesIO
from random import Random

import pytest

from quorate.cluster.backup.verification import verify
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage.backups import FORMAT, FRAME, MAGIC, START, BackupHeader, BackupWriter, GroupHeader, _start_checksum
from quorate.cluster.storage.errors import DamagedBackup, NewerFormat, StorageError
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared.sessions import in_session, open_session

HEADER = BackupHeader("c", "raft", "n1", "1.0", 1_700_000_000_000, is_of_disk=False)


def state(*values: bytes) -> bytes:
    """Returns the state of a group in which the given data was written in a session."""
    machine = GroupMachine(KeyValueMachine())
    envelopes = [open_session(b"n" * 16, 60_000)]
    envelopes += [in_session(1, at, 0, commands.encode(commands.put(b"k%d" % at, value))) for at, value in enumerate(values, 1)]
    for index, envelope in enumerate(envelopes, 1):
        machine.apply(Entry(index, 1, 0, Kind.COMMAND, envelope))
    return b"".join(machine.freeze()())


def backup(*states: bytes) -> bytes:
    written: list[bytes] = []
    writer = BackupWriter(written.append, HEADER)
    for number, each in enumerate(states):
        writer.begin(GroupHeader(f"g{number}", "keyvalue", 7, 2))
        writer.add(each)
        writer.end()
    writer.finish()
    return b"".join(written)


def check(data: bytes) -> list[str]:
    return [group.header.group for group in verify(BytesIO(data).read, "b").groups]


def test_a_complete_backup_has_all_groups_with_their_digests() -> None:
    found = verify(BytesIO(backup(state(b"a"), state(b"b" * 1_000_000, b"c" * 1_000_000))).read, "b")

    assert HEADER == found.header
    assert [("g0", 7, 2), ("g1", 7, 2)] == [(group.header.group, group.header.index, group.header.term) for group in found.groups]
    assert found.groups[0].digest != found.groups[1].digest


def test_a_state_machine_need_not_look_for_the_end_of_its_state() -> None:
    written: list[bytes] = []
    writer = BackupWriter(written.append, HEADER)
    for machine in ("keyvalue", "topics"):
        writer.begin(GroupHeader(machine, machine, 0, 0))
        for part in GroupMachine(make_machine(machine)).freeze()():
            writer.add(part)
        writer.end()
    writer.finish()

    assert ["keyvalue", "topics"] == check(b"".join(written))


def test_a_backup_truncated_anywhere_is_refused() -> None:
    whole = backup(state(b"a"), state(b"b", b"c"))
    for size in range(len(whole)):
        with pytest.raises(DamagedBackup, match="b is not a valid backup: "):
            check(whole[:size])


def test_a_backup_with_any_corrupted_byte_is_refused() -> None:
    whole, rng = backup(state(b"a"), state(b"b", b"c")), Random(17)
    for at in range(len(whole)):
        changed = bytearray(whole)
        changed[at] ^= rng.randint(1, 255)
        with pytest.raises(DamagedBackup, match="b is not a valid backup: "):
            check(bytes(changed))


def test_a_backup_with_trailing_data_or_a_missing_group_is_refused() -> None:
    one, two = backup(state(b"a")), backup(state(b"a"), state(b"b"))
    with pytest.raises(DamagedBackup, match="trailing data after the end"):
        check(one + b"x")
    with pytest.raises(DamagedBackup, match="a frame has an invalid checksum"):
        check(two[: len(one) - FRAME.size] + two[-FRAME.size :])


def test_a_state_that_its_machine_cannot_read_is_refused_though_every_checksum_is_right() -> None:
    with pytest.raises(DamagedBackup, match="the state of group g0 cannot be read"):
        check(backup(state(b"a")[:-3]))


def test_a_backup_of_a_newer_format_names_both_formats() -> None:
    later = START.pack(MAGIC, FORMAT + 1, _start_checksum(FORMAT + 1)) + backup()[START.size :]
    with pytest.raises(
        NewerFormat, match=f"format version {FORMAT + 1} is not supported; the latest supported version is {FORMAT}"
    ) as caught:
        check(later)

    assert isinstance(caught.value, StorageError)
