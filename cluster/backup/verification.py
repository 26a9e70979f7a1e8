"""Verifying a backup: the state of each group is rebuilt by its state machine, and has to give the digest that the node noted."""

from collections.abc import Callable
from dataclasses import dataclass

from xxhash import xxh3_128

from quorate.cluster.backup.contents import Contents
from quorate.cluster.node.restored import rebuild
from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage.backups import BackupHeader, BackupReader, GroupHeader


@dataclass(frozen=True, slots=True)
class VerifiedGroup:
    """One group of a backup that is whole."""

    header: GroupHeader
    size: int
    digest: str


@dataclass(frozen=True, slots=True)
class VerifiedBackup:
    """What a backup that is whole holds."""

    header: BackupHeader
    groups: tuple[VerifiedGroup, ...]
    contents: Contents


def verify(read: Callable[[int], bytes], name: str) -> VerifiedBackup:
    """Read all of it; DamagedBackup says what is wrong. It takes as much memory as a node needs for the largest group."""
    backup, contents = BackupReader(read, name), Contents()
    return VerifiedBackup(backup.header, tuple(_verify_group(backup, group, contents) for group in backup.groups()), contents)


def _verify_group(backup: BackupReader, group: GroupHeader, contents: Contents) -> VerifiedGroup:
    machine = GroupMachine(make_machine(group.machine))
    rebuild(backup, group, machine)
    contents.add(group.group, machine)
    rebuilt = xxh3_128()
    for part in machine.freeze()():
        rebuilt.update(part)
    if rebuilt.hexdigest() != backup.ended.digest:
        raise backup.damaged(f"the state of group {group.group} is another one when it is rebuilt")
    return VerifiedGroup(group, backup.ended.size, backup.ended.digest)
