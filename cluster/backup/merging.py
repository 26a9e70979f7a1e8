"""Merges the backups of several surviving nodes. Each group has its own log, so the most up-to-date node can differ from group to group.

Each group is copied in full from the backup with the highest term. Ties are broken by the highest index, as in an election (Raft 5.4.1). A
longer log from an earlier term is therefore discarded. The extra entries of such a log are usually ones that a deposed leader could not
commit. However, a later leader might have committed them, and the surviving disks cannot show whether that happened. The merge therefore
reports every group in which entries were discarded.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO

from quorate.cluster.storage.backups import BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.errors import StorageError


class UnrelatedBackups(StorageError):
    """The backups belong to different clusters. Nothing was written."""


@dataclass(frozen=True, slots=True)
class GroupCopy:
    """One backup's copy of a group."""

    file: str
    node: str
    header: GroupHeader
    digest: str


@dataclass(frozen=True, slots=True)
class MergeChoice:
    """The copy of a group that the merge chose."""

    taken: GroupCopy
    diverging: tuple[GroupCopy, ...]
    """The copies of the group that were not chosen, but are known to contain entries that the chosen copy lacks."""


def merge(files: Mapping[str, BinaryIO], write: Callable[[bytes], object]) -> dict[str, MergeChoice]:
    """Writes one backup that contains every group found in `files`, and returns the copy that was chosen for each group.

    Each file is read twice. If a file is corrupt or belongs to another cluster, `DamagedBackup` or `UnrelatedBackups` is raised before
    anything is written.
    """
    headers: dict[str, BackupHeader] = {}
    copies: dict[str, list[GroupCopy]] = {}
    for name, file in files.items():
        backup = BackupReader(file.read, name)
        headers[name] = backup.header
        _check_related(headers, name)
        for group in backup.groups():
            _skip(backup)
            copies.setdefault(group.group, []).append(GroupCopy(name, backup.header.node, group, backup.ended.digest))
    choices = {group: _choose(found) for group, found in copies.items()}

    used = list(dict.fromkeys(choice.taken.file for choice in choices.values())) or list(files)
    merged = BackupWriter(write, _merged_header([headers[name] for name in used]))
    for name in used:
        files[name].seek(0)
        backup = BackupReader(files[name].read, name)
        for group in backup.groups():
            if choices[group.group].taken.file == name:
                merged.write_group(group, backup.state())
            else:
                _skip(backup)
    merged.finish()
    return choices


def _check_related(headers: Mapping[str, BackupHeader], name: str) -> None:
    """Raises `UnrelatedBackups` if the named backup comes from a different cluster than the first backup.

    The terms and indexes of two clusters are not comparable, even if one cluster was restored from the other.
    """
    first = next(iter(headers))
    one, other = headers[first], headers[name]
    for what, ours, theirs in (
        ("cluster", one.cluster, other.cluster),
        ("engine", one.engine, other.engine),
        ("cluster id", one.cluster_id, other.cluster_id),
    ):
        if ours != theirs:
            raise UnrelatedBackups(
                f"{first} has {what} {ours!r}, but {name} has {theirs!r}; only backups of the same cluster can be merged"
            )


def _choose(copies: Sequence[GroupCopy]) -> MergeChoice:
    taken = max(copies, key=lambda copy: (copy.header.term, copy.header.index))
    for other in copies:
        if other.header.machine != taken.header.machine:
            raise UnrelatedBackups(
                f"group {taken.header.group} uses state machine {taken.header.machine!r} in {taken.file}, but "
                f"{other.header.machine!r} in {other.file}; back up each disk with the --config of its node"
            )
    return MergeChoice(taken, tuple(other for other in copies if _diverges(other, taken)))


def _diverges(other: GroupCopy, taken: GroupCopy) -> bool:
    # With Fast Paxos, two nodes may have voted for different values in the same slot and ballot.
    return other.header.index > taken.header.index or (other.header.index == taken.header.index and other.digest != taken.digest)


def _merged_header(used: Sequence[BackupHeader]) -> BackupHeader:
    newest = max(used, key=lambda header: header.taken_unix_ms)
    nodes = sorted({header.node for header in used})
    return replace(newest, node=", ".join(nodes), is_of_disk=any(header.is_of_disk for header in used))


def _skip(backup: BackupReader) -> None:
    for _ in backup.state():
        pass
