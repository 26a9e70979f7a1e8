"""Takes a backup from the disk of a stopped node, for use when a majority of the nodes has been lost permanently.

The disk is never modified. A log does not record which entries were committed, so all entries are applied, as if this node had become the
leader. With Multi-Paxos and Fast Paxos, a log can have gaps. Entries after the first gap cannot be applied and are omitted.
"""

import importlib.metadata
import os.path
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from os import PathLike
from typing import NoReturn

from quorate.cluster.backup.contents import BackupContents
from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.node import engines
from quorate.cluster.node.divergence.quarantine import MARKER
from quorate.cluster.node.services import KEYVALUE, groups_of_services, make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP
from quorate.cluster.storage.backups import BackupHeader, BackupWriter, GroupHeader
from quorate.cluster.storage.directory import DataDirectory, Identity
from quorate.cluster.storage.errors import WrongDirectory
from quorate.cluster.storage.files import ReadOnlyFiles
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.platforms import require_unix
from quorate.protocols.core import Entry, Kind, Snapshot
from quorate.protocols.core.values import original


@dataclass(frozen=True, slots=True)
class DiskBackupResult:
    """The result of taking a backup from a node's disk."""

    node: str
    groups: Sequence[GroupHeader]
    """The term and index of the last applied entry in each group."""
    left_out: Mapping[str, int]
    """The number of entries omitted after a gap, by group. Groups without a gap are not listed."""
    contents: BackupContents
    is_incomplete: bool = False
    """True if the node is known to have acknowledged writes that its log no longer has."""
    is_alone: bool = False
    """True if no other node has any of the cluster's data."""


class NullLoop:
    """A placeholder for the event loop. The journal is only read, so it never schedules a callback."""

    def call_soon(self, callback: Callable[..., object], /, *args: object) -> NoReturn:
        raise AssertionError(callback)

    call_soon_threadsafe = call_soon


def take_from_disk(
    path: str | PathLike[str],
    write: Callable[[bytes], object],
    config: NodeConfig | None,
    *,
    taken_unix_ms: int,
    with_users: bool = True,
    before_secrets: Callable[[], None] = lambda: None,
) -> DiskBackupResult:
    """Writes a backup of all groups in the data directory at `path`.

    `config` specifies the state machine of each group. Without `config`, groups are assumed to be key-value stores. If the backup will
    contain user accounts, `before_secrets` is called before anything is written.
    """
    require_unix("reading a node's data directory")
    files = ReadOnlyFiles()
    directory, identity = DataDirectory.examine(path, files)
    with directory:
        engines.load(identity.engine)
        journal = directory.open_journal(NullLoop(), JournalOptions(threads=False))
        if DEFAULT_GROUP not in journal.names or directory.files.exists(directory.restored_path):
            journal.close()
            reason = "the node has not joined, or has not finished a restore or a rebuild; `quorate recover` also reads old files"
            raise WrongDirectory(f"{directory.path} contains no data to back up: {reason}", path=directory.path)
        for group in journal.names:
            if files.exists(marker := os.path.join(directory.snapshots_path(group), MARKER)):
                journal.close()
                raise WrongDirectory(
                    f"the state of group {group} on this disk has diverged; use another node's disk, or delete {marker} to accept it",
                    path=directory.path,
                )
        if with_users and ACCESS_GROUP in journal.names:
            before_secrets()
        backup = ReplayingWriter(write, identity, directory.cluster_id, config, taken_unix_ms)
        groups: list[GroupHeader] = []
        left_out: dict[str, int] = {}
        for group in backup_order(journal.names, with_users):
            recovered = journal.group(group).load()
            parts = SnapshotStore(directory.snapshots_path(group), files=files).read(recovered.snapshot) if recovered.snapshot else ()
            groups.append(backup.add(group, recovered.snapshot, parts, recovered.entries))
            if left := sum(entry.index > groups[-1].index for entry in recovered.entries):
                left_out[group] = left
        contents = backup.finish()
        journal.close()
    return DiskBackupResult(identity.node, groups, left_out, contents, directory.missing_end(journal) is not None, directory.is_alone)


def backup_order(groups: Iterable[str], with_users: bool) -> list[str]:
    return sorted((name for name in groups if with_users or name != ACCESS_GROUP), key=lambda name: (name != DEFAULT_GROUP, name))


class ReplayingWriter:
    """Writes a backup of groups that are given as a snapshot and a log. All backups that are taken from disks use it."""

    def __init__(
        self, write: Callable[[bytes], object], identity: Identity, cluster_id: str, config: NodeConfig | None, unix_ms: int
    ) -> None:
        release = importlib.metadata.version("quorate")
        self._backup = BackupWriter(write, BackupHeader(*identity, release, unix_ms, is_of_disk=True, cluster_id=cluster_id))
        self._config = config
        self._contents = BackupContents()

    def add(self, group: str, snapshot: Snapshot | None, parts: Iterable[bytes], entries: Sequence[Entry]) -> GroupHeader:
        """Restores the `parts` of the snapshot, applies the entries and writes the resulting state."""
        name = groups_of_services().get(group) or (self._config.for_group(group).machine if self._config else KEYVALUE.name)
        machine = GroupMachine(make_machine(name))
        for _ in machine.restore(parts) if snapshot else ():
            pass
        term, index = _apply_log(machine, snapshot, entries)
        self._contents.add(group, machine)
        self._backup.write_group(header := GroupHeader(group, name, index, term), machine.freeze()())
        return header

    def finish(self) -> BackupContents:
        self._backup.finish()
        return self._contents


def _apply_log(machine: GroupMachine, snapshot: Snapshot | None, entries: Sequence[Entry]) -> tuple[int, int]:
    """Applies the entries to a state machine that has loaded the snapshot, and returns the term and index of the last applied entry.

    merging.py uses the term and index to find the most recent copy of a group. With Paxos, the ballot serves as the term, but a node that
    is catching up accepts old values under the newest ballot. Such a node could appear to be ahead of a node that already has all values. A
    ballot is therefore not reported as the term until the log contains a value that was first proposed in that ballot.
    """
    term, index = (snapshot.term, snapshot.index) if snapshot else (0, 0)
    newest_term = term
    for voted in entries:
        if voted.index != index + 1:
            break
        entry = original(voted)
        if entry.kind == Kind.COMMAND:
            machine.apply(entry)
        newest_term = max(newest_term, entry.term)
        term, index = min(voted.term, newest_term), voted.index
    return term, index
