"""Merging the backups of several survivors: each group has a log of its own, so another survivor may be furthest in each.

The rule: a group is taken whole from the backup with the greatest term, of these the greatest index, as an election would choose (Raft
5.4.1). A longer log of an earlier term loses: its end is what a deposed leader could not commit, unless a still later leader took it over,
and no survivor's disk tells which. So every choice that drops more than a beginning of the chosen log is reported.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO

from quorate.cluster.storage.backups import BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.errors import StorageError


class UnrelatedBackups(StorageError):
    """The backups are not of one cluster; nothing was written."""


@dataclass(frozen=True, slots=True)
class Copy:
    """A group as one backup has it."""

    file: str
    node: str
    header: GroupHeader
    digest: str


@dataclass(frozen=True, slots=True)
class Choice:
    """The copy of a group that was taken."""

    taken: Copy
    diverging: tuple[Copy, ...]
    """Others that are known to hold entries which the one taken lacks."""


def merge(files: Mapping[str, BinaryIO], write: Callable[[bytes], object]) -> dict[str, Choice]:
    """Write one backup with every group that any of these files has; each is read twice. Gives the choice for each group.
    DamagedBackup and UnrelatedBackups come before anything is written."""
    headers: dict[str, BackupHeader] = {}
    copies: dict[str, list[Copy]] = {}
    for name, file in files.items():
        backup = BackupReader(file.read, name)
        headers[name] = backup.header
        _check_related(headers, name)
        for group in backup.groups():
            _skip(backup)
            copies.setdefault(group.group, []).append(Copy(name, backup.header.node, group, backup.ended.digest))
    choices = {group: _choose(found) for group, found in copies.items()}

    used = list(dict.fromkeys(choice.taken.file for choice in choices.values())) or list(files)
    merged = BackupWriter(write, _merged_header([headers[name] for name in used]))
    for name in used:
        files[name].seek(0)
        backup = BackupReader(files[name].read, name)
        for group in backup.groups():
            if choices[group.group].taken.file != name:
                _skip(backup)
                continue
            merged.begin(group)
            for piece in backup.state():
                merged.add(piece)
            merged.end()
    merged.finish()
    return choices


def _check_related(headers: Mapping[str, BackupHeader], name: str) -> None:
    """Terms and indices of two clusters cannot be compared, not even if one was restored from the other."""
    first = next(iter(headers))
    one, other = headers[first], headers[name]
    for what, ours, theirs in (
        ("cluster", one.cluster, other.cluster),
        ("engine", one.engine, other.engine),
        ("cluster id", one.cluster_id, other.cluster_id),
    ):
        if ours != theirs:
            raise UnrelatedBackups(f"{first} has the {what} {ours!r}, {name} has {theirs!r}: only backups of one cluster are merged")


def _choose(copies: Sequence[Copy]) -> Choice:
    taken = max(copies, key=lambda copy: (copy.header.term, copy.header.index))
    for other in copies:
        if other.header.machine != taken.header.machine:
            raise UnrelatedBackups(
                f"group {taken.header.group} has the machine {taken.header.machine!r} in {taken.file}, and {other.header.machine!r} in "
                f"{other.file}: back up each disk with the --config of its node"
            )
    return Choice(taken, tuple(other for other in copies if _diverges(other, taken)))


def _diverges(other: Copy, taken: Copy) -> bool:
    # With Fast Paxos two nodes may have voted for different values in one slot of one ballot.
    return other.header.index > taken.header.index or (other.header.index == taken.header.index and other.digest != taken.digest)


def _merged_header(used: Sequence[BackupHeader]) -> BackupHeader:
    newest = max(used, key=lambda header: header.taken_unix_ms)
    nodes = sorted({header.node for header in used})
    return replace(newest, node=", ".join(nodes), is_of_disk=any(header.is_of_disk for header in used))


def _skip(backup: BackupReader) -> None:
    for _ in backup.state():
        pass
