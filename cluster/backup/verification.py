"""Verifies a backup by rebuilding the state of each group and comparing the state's digest with the digest recorded in the backup."""

from collections.abc import Callable
from dataclasses import dataclass

from xxhash import xxh3_128

from quorate.cluster.backup.contents import BackupContents
from quorate.cluster.node.restored import rebuild
from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage.backups import BackupHeader, BackupReader, GroupHeader


@dataclass(frozen=True, slots=True)
class VerifiedGroup:
    """One group of a verified backup."""

    header: GroupHeader
    size: int
    digest: str


@dataclass(frozen=True, slots=True)
class VerifiedBackup:
    """The contents of a verified backup."""

    header: BackupHeader
    groups: tuple[VerifiedGroup, ...]
    contents: BackupContents


def verify(read: Callable[[int], bytes], name: str) -> VerifiedBackup:
    """Reads the entire backup, and raises `DamagedBackup` if it is corrupt.

    Verification uses as much memory as a node needs to hold the largest group.
    """
    backup, contents = BackupReader(read, name), BackupContents()
    return VerifiedBackup(backup.header, tuple(_verify_group(backup, group, contents) for group in backup.groups()), contents)


def _verify_group(backup: BackupReader, group: GroupHeader, contents: BackupContents) -> VerifiedGroup:
    machine = GroupMachine(make_machine(group.machine))
    rebuild(backup, group, machine)
    contents.add(group.group, machine)
    rebuilt = xxh3_128()
    for part in machine.freeze()():
        rebuilt.update(part)
    if rebuilt.hexdigest() != backup.ended.digest:
        raise backup.damaged(f"the rebuilt state of group {group.group} does not match its recorded digest")
    return VerifiedGroup(group, backup.ended.size, backup.ended.digest)
