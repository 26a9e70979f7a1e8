"""Reads whatever is valid in one data directory, however damaged it is.

Invariant: the directory is only read. Its log and its small files are examined in a copy in memory, by the code that a starting node runs.
A directory therefore counts as intact exactly if a node would accept it.
"""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace

from quorate.cluster.backup.disk import NullLoop
from quorate.cluster.node.divergence.quarantine import MARKER
from quorate.cluster.storage.directory import DataDirectory, Identity
from quorate.cluster.storage.errors import DamagedDirectory, DamagedLog, DamagedSnapshot, NewerFormat, without_advice
from quorate.cluster.storage.files import Files, ReadOnlyFiles, make_directory
from quorate.cluster.storage.high_water import Mark
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.cluster.storage.metadata import METADATA_NAMES
from quorate.cluster.storage.records import Fold, Record, read_records
from quorate.cluster.storage.salvage import salvage_log
from quorate.cluster.storage.segments import PREFIX, Segments
from quorate.cluster.storage.snapshots import READ_BYTES, SNAPSHOT, check_contents, read_manifest
from quorate.cluster.storage.verification import SHORTAGES
from quorate.cluster.wire.codec import unpack_value
from quorate.protocols.core import INCARNATION_MAX, Entry, Snapshot

BLOCK_BYTES = 4096
"""The unit in which a file is read after an I/O error, so that a bad sector costs only its own contents."""


@dataclass(frozen=True, slots=True)
class Source:
    """A data directory to read. `label` is its name in reports, and defaults to the path."""

    path: str
    files: Files = field(default_factory=ReadOnlyFiles)
    label: str = ""

    def __str__(self) -> str:
        return self.label or self.path

    def below(self, *names: str) -> Source:
        return Source(os.path.join(self.path, *names), self.files, os.path.join(str(self), *names))

    @property
    def exists(self) -> bool:
        return self.files.exists(self.path)

    def names(self) -> list[str]:
        try:
            return self.files.list(self.path)
        except FileNotFoundError, NotADirectoryError:
            return []


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """A snapshot whose checksum is valid. `is_suspect` is True if it belongs to a replica that has diverged."""

    snapshot: Snapshot
    source: Source
    is_suspect: bool

    def read(self) -> Iterator[bytes]:
        with closing(self.source.files.open(self.source.path)) as file:
            for offset in range(0, self.snapshot.size, READ_BYTES):
                yield file.read(offset, min(READ_BYTES, self.snapshot.size - offset))


@dataclass(frozen=True, slots=True)
class Fragment:
    """Consecutive entries that were in a node's log at one time. `previous_term` is the term of the entry before them, if it is known."""

    entries: list[Entry]
    previous_term: int | None


@dataclass(slots=True)
class GroupRemains:
    """The readable parts of one group in one directory."""

    snapshots: list[SnapshotFile] = field(default_factory=list)
    fragments: list[Fragment] = field(default_factory=list)
    marked: Snapshot | None = None
    """The snapshot after which the log starts, even if its file is lost."""

    @property
    def last_index(self) -> int:
        snapshots = [*(file.snapshot for file in self.snapshots), *filter(None, [self.marked])]
        return max([0, *(each.index for each in snapshots), *(each.entries[-1].index for each in self.fragments)])

    def add(self, entries: list[Entry], marks: list[Snapshot]) -> None:
        """Splits entries into fragments at gaps, and where a snapshot from a leader replaced the log."""
        terms, previous = {0: 0} | {mark.index: mark.term for mark in marks}, None
        for entry in entries:
            if previous is None or entry.index != previous.index + 1 or terms.get(previous.index, previous.term) != previous.term:
                self.fragments.append(Fragment([], terms.get(entry.index - 1)))
            self.fragments[-1].entries.append(previous := entry)


class DirectoryCopy:
    """The readable contents of a data directory."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.groups: defaultdict[str, GroupRemains] = defaultdict(GroupRemains)
        self.problems: list[str] = []
        """The reasons why the directory might lack writes that its node has acknowledged."""
        self.identity: Identity | None
        memory, wal = _load(source), source.below("wal").path
        self.directory, self.identity, errors = DataDirectory.salvage(source.path, memory)
        for error in errors:
            self._note(error)
        try:
            self._end = self._read_intact_log()
        except (DamagedLog, DamagedDirectory, NewerFormat) as error:  # identity.json has a known format, so a newer file is corrupt.
            self._note(error)
        self._read_marked_snapshots()
        if self.problems:
            self._end = self._read_damaged_log(Segments(memory, wal))
            self._read_all_snapshots()
        memory.remove_tree(wal)

    @property
    def history(self) -> list[Mark]:
        """The start of each run of the node, and then the end of its log."""
        return [*self.directory.runs, Mark(INCARNATION_MAX + 1, 0, self._end)]

    def _note(self, error: Exception) -> None:
        self.problems.append(without_advice(error).replace(self.directory.path + os.sep, ""))

    def _read_intact_log(self) -> int:
        with closing(self.directory.open_journal(NullLoop(), JournalOptions(threads=False))) as journal:
            self.directory.check_complete(journal)
            for name in journal.names:
                log, group = journal.group(name), self.groups[name]
                group.marked = log.marked
                group.add(log.entries(), [log.marked] if log.marked else [])
            return journal.sequence

    def _read_damaged_log(self, segments: Segments) -> int:
        self.groups.clear()
        clean = None
        with suppress(DamagedDirectory):
            clean = self.directory.clean_end()
        chains = salvage_log(segments, max(self.directory.reached_sequence, clean.sequence if clean else 0), clean.salt if clean else None)
        for chain in chains:
            records: defaultdict[str, list[Record]] = defaultdict(list)
            for record in (record for body in chain.bodies for record in read_records(body) if record.oldest is None):
                records[record.group].append(record)
            for name, its in records.items():
                fold, marks = Fold(), [unpack_value(Snapshot, record.mark) for record in its if record.mark]
                for record in its:
                    fold.add(replace(record, mark=None))  # The entries that a snapshot covers can stand in for its damaged file.
                self.groups[name].add(fold.entries(), marks)
                if marks:
                    self.groups[name].marked = marks[-1]
        return max((chain.last for chain in chains), default=0)

    def _read_marked_snapshots(self) -> None:
        for name, group in self.groups.items():
            if self.source.below("snapshots", name, MARKER).exists:
                self.problems.append(f"its state of group {name} has diverged")
            elif group.marked and group.marked.index:
                try:
                    self._read_snapshot(name, group.marked.id + SNAPSHOT)
                except DamagedSnapshot as error:
                    self._note(error)

    def _read_all_snapshots(self) -> None:
        for group in self.source.below("snapshots").names():
            for name in self.source.below("snapshots", group).names():
                if name.endswith(SNAPSHOT):
                    with suppress(DamagedSnapshot):
                        self._read_snapshot(group, name)

    def _read_snapshot(self, group: str, name: str) -> None:
        folder = self.source.below("snapshots", group)
        source = folder.below(name)
        try:
            with closing(source.files.open(source.path)) as file:
                check_contents(file, snapshot := read_manifest(file))
        except OSError as error:
            _raise_unless_damage(error)
            raise DamagedSnapshot(source.path, error.strerror or str(error)) from None
        self.groups[group].snapshots.append(SnapshotFile(snapshot, source, folder.below(MARKER).exists))


def _load(source: Source) -> MemoryFiles:
    """Copies the small files and then the log. In this order, the high-water marks of a running node are not ahead of its log."""
    memory, wal = MemoryFiles(), source.below("wal")
    make_directory(memory, wal.path)
    for name in (*METADATA_NAMES, "clean.json", "quarantine.json", "high-water"):
        _load_file(source.below(name), memory)
    for name in wal.names():
        if name.startswith(PREFIX):
            _load_file(wal.below(name), memory)
    return memory


def _load_file(source: Source, memory: MemoryFiles) -> None:
    try:
        file = source.files.open(source.path)
    except OSError as error:
        _raise_unless_damage(error)
        return
    with closing(file):
        copy = memory.create(source.path)
        try:
            copy.write((file.read(0, file.size()),), 0)
        except OSError as error:
            _raise_unless_damage(error)
            for offset in range(0, file.size(), BLOCK_BYTES):
                with suppress(OSError):
                    copy.write((file.read(offset, BLOCK_BYTES),), offset)


def _raise_unless_damage(error: OSError) -> None:
    """Raises an error that the operator can fix without losing data."""
    if isinstance(error, PermissionError) or error.errno in SHORTAGES:
        raise error
