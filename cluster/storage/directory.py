"""The data directory: its identity, the count of starts, the first members, and whether the last run ended cleanly.

    lock              held by the one process that uses the directory
    identity.json     format, cluster, engine, node, storage id: durable before anyone is told of it; the first addresses,
                      and on a node that joined later the cluster id
    state.json        incarnation, counted up durably at each start; whether the log was made
    bootstrap.json    the configuration that the cluster began with; absent: not part of any cluster yet
    groups.json       the groups that the log of the default group founded, and the members that each began with
    restored.backup   the state from a backup, until the node's first start with the others. Until the node is started, identity.json
                      names the backup in place of a storage id
    last-backup.json  when a backup of the cluster was last completed
    clean.json        where the log ended at a clean shutdown; removed before anything is added to the log
    wal/              the write-ahead log
    snapshots/GROUP/  snapshots

Each JSON file carries a checksum: a flipped bit must not make another identity.

A file here gets its name only after its contents are synced, but an earlier process may have failed to sync the name. Each start
therefore syncs the directories before it relies on what they list; writing state.json does so for this one.
"""

import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from errno import EACCES, EINVAL, EPERM
from hashlib import blake2b
from random import Random, SystemRandom
from typing import NamedTuple
from zlib import crc32

from quorate.cluster.storage.errors import DamagedDirectory, DirectoryInUse, NewerFormat, StorageError, WrongDirectory
from quorate.cluster.storage.files import Files, RealFiles, make_directory, read_file, replace_file
from quorate.cluster.storage.journal import Journal, JournalOptions, Loop
from quorate.cluster.storage.wal import LogPosition
from quorate.protocols.core import INCARNATION_MAX, Configuration

FORMAT = 3
"""1: a log without versions of its commands, and no groups.json. It is opened as it is; from then on the directory is of format 2.
3: the same files as 2, of a cluster that has finished its upgrade to this release, so that the older one refuses them at its start."""
OLDER_FORMAT = 2

OF_BACKUP = "@"
"""In a storage id: what follows names the backup that the disk began with."""
STARTED_AT = "+"
"""In the storage id of a restored disk, before OF_BACKUP: what follows is the Unix time of the node's first start, in milliseconds."""

UNUSED = ("lock", "lost+found")
"""What an empty directory may hold."""

Fields = Mapping[str, str | int | bool]


class Identity(NamedTuple):
    """Whose directory it is."""

    cluster: str
    engine: str
    node: str


class DataDirectory:
    """An open data directory, ours until closed. Made by `DataDirectory.open`."""

    def __init__(self, path: str, files: Files, rng: Random, release: Callable[[], None]) -> None:
        self.path = path
        self.files = files
        self._rng = rng
        self.storage = ""
        """The storage id: this disk's name in the configuration and in hellos."""
        self.last_backup_unix_ms = 0
        self.incarnation = 0
        self.bootstrap: Configuration | None = None
        self.founded: dict[str, Configuration] = {}
        """The members that each founded group began with, as far as this node has learned of it."""
        self._release: Callable[[], None] | None = release
        self._has_journal = False
        self._identity: Fields = {}

    @property
    def cluster_id(self) -> str:
        """What tells the cluster from every other of the same name; empty while it is not known here."""
        return cluster_id_of(self.bootstrap) if self.bootstrap is not None else str(self._identity.get("cluster_id", ""))

    @property
    def is_upgraded(self) -> bool:
        """Whether it may hold what the release before this one cannot read."""
        return self._identity.get("format") == FORMAT

    @staticmethod
    def open(
        path: str | os.PathLike[str],
        *,
        cluster: str,
        node: str,
        engine: str,
        files: Files | None = None,
        rng: Random | None = None,
        unix_ms: int = 0,
    ) -> "DataDirectory":
        """Make or open the directory and begin a new incarnation. A StorageError says why it cannot be used.

        `rng` draws the storage id, which no other disk may have: the system's randomness, but in a simulation. `unix_ms` is the current
        time, which becomes part of the storage id at the first start after a restore."""
        files = files or RealFiles()
        where = os.path.abspath(path)
        make_directory(files, where)
        directory = DataDirectory(where, files, rng or SystemRandom(), _claim(files, where))
        try:
            directory._identify(cluster, node, engine, unix_ms)
            directory._begin()
        except BaseException:
            directory.close()
            raise
        return directory

    @staticmethod
    def examine(path: str | os.PathLike[str], files: Files) -> tuple["DataDirectory", Identity]:
        """The directory of a stopped node, and whose it is. Nothing is begun in it; with `files` that write nothing it stays as it is."""
        where = os.path.abspath(path)
        if not files.exists(os.path.join(where, "identity.json")):
            raise WrongDirectory(f"{where} is not the data directory of a node: it has no identity.json", path=where)
        directory = DataDirectory(where, files, SystemRandom(), _claim(files, where))
        try:
            identity, state = directory._read("identity.json"), directory._read("state.json")
            assert identity is not None, where
            if state is None or not state.get("journal"):
                raise WrongDirectory(f"{where} has no log: its node never took part in a cluster", path=where)
            directory._has_journal, directory._identity = True, identity
            directory._read_bootstrap()
            return directory, Identity(*(_text(identity, name, directory._path("identity.json")) for name in Identity._fields))
        except BaseException:
            directory.close()
            raise

    @staticmethod
    def was_started(path: str | os.PathLike[str]) -> bool:
        """Whether a node has ever run with this directory."""
        return os.path.exists(os.path.join(path, "state.json"))

    @staticmethod
    def prepare(path: str | os.PathLike[str]) -> "DataDirectory":
        """An empty directory for `record_restored`. WrongDirectory if it holds anything."""
        files, where = RealFiles(), os.path.abspath(path)
        make_directory(files, where)
        if found := [name for name in files.list(where) if name not in UNUSED]:
            raise WrongDirectory(f"{where} is in use, it holds {found[0]}: a backup is restored into an empty directory only", path=where)
        return DataDirectory(where, files, SystemRandom(), _claim(files, where))

    def __enter__(self) -> "DataDirectory":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the lock: another process may open it."""
        if self._release is not None:
            self._release()
            self._release = None

    def next_incarnation(self) -> int:
        """Begin a new incarnation in this process, durably: the old one's counters may be used up."""
        if self.incarnation >= INCARNATION_MAX:
            raise StorageError(f"{self.path}: incarnation {self.incarnation} is the last; run `quorate member replace` for this node")
        self._write_state(self.incarnation + 1)
        return self.incarnation

    def record_bootstrap(self, configuration: Configuration) -> None:
        """Note, once and durably, the configuration that the cluster began with."""
        if self.bootstrap is not None and self.bootstrap != configuration:
            raise WrongDirectory(f"{self.path}: bootstrapped before, as {self.bootstrap}")
        self._write("bootstrap.json", {"members": configuration.encode().decode(), "index": configuration.index})
        self.bootstrap = configuration

    def record_cluster_id(self, cluster_id: str) -> None:
        """Of a node that does not know how its cluster began."""
        assert not self.cluster_id, self.cluster_id
        self._amend_identity(cluster_id=cluster_id)

    def record_upgraded(self) -> None:
        self._amend_identity(format=FORMAT)

    def record_addresses(self, addresses: str) -> bool:
        """Those of this start. Whether the node has ever had others."""
        has_moved = self._identity.get("addresses", addresses) != addresses
        self._amend_identity(addresses="moved" if has_moved else addresses)
        return has_moved

    def _amend_identity(self, **fields: str | int) -> None:
        if (amended := {**self._identity, **fields}) != self._identity:
            self._write("identity.json", amended)
            self._identity = amended

    @property
    def restored_path(self) -> str:
        """Of the file with what is to be restored at the first start."""
        return self._path("restored.backup")

    def record_restored(self, partial: str, origin: str, *, cluster: str, node: str, engine: str) -> None:
        """Make this the directory of a node that begins with the backup in the file `partial`, which is durable."""
        self.files.rename(partial, self.restored_path)
        self.files.sync_directory(self.path)
        # The storage id is drawn at the first start. Without one, an older release refuses the directory, which it would not renumber.
        self._write("identity.json", {"format": FORMAT, "cluster": cluster, "engine": engine, "node": node, "backup": origin})

    def forget_restored(self) -> None:
        """It is in the snapshots and the log."""
        self.files.remove(self.restored_path)
        self.files.sync_directory(self.path)

    def record_backup(self, unix_ms: int) -> None:
        self.last_backup_unix_ms = unix_ms
        self._write("last-backup.json", {"unix_ms": unix_ms})

    def record_founded(self, group: str, members: Configuration) -> None:
        """Note durably that a group was founded, before this node takes part in it: after a restart it does so at once."""
        assert self.founded.get(group, members) == members, (group, self.founded)
        founded = {**self.founded, group: members}
        self._write("groups.json", {name: began.encode().decode() for name, began in founded.items()})
        self.founded = founded

    def open_journal(self, loop: Loop, options: JournalOptions | None = None) -> Journal:
        """Recover the log, and compare it with the clean-shutdown mark if there is one. DamagedLog says what is wrong."""
        clean = self._read("clean.json")
        expected = None
        if clean is not None:
            expected = LogPosition(*(_integer(clean, name, self._path("clean.json")) for name in LogPosition._fields))
        journal = Journal.open(
            self._path("wal"),
            loop,
            fresh=not self._has_journal,
            clean=expected,
            files=self.files,
            options=options,
            rng=self._rng,
            before_first_write=None if clean is None else self._remove_clean_mark,
        )
        if not self._has_journal:
            self._has_journal = True
            self._write_state(self.incarnation)
        return journal

    def _remove_clean_mark(self) -> None:
        self.files.remove(self._path("clean.json"))
        self.files.sync_directory(self.path)

    def close_journal(self, journal: Journal) -> None:
        """Write what is queued, stop the log, and note that it ended well, if it did."""
        position = journal.close()
        if position is not None:
            self._write("clean.json", position._asdict())

    @property
    def sync_method(self) -> str:
        """How the log is made durable here, in words."""
        return self.files.sync_method(self._path("wal"))

    def snapshots_path(self, group: str) -> str:
        """Where the group's SnapshotStore lives."""
        make_directory(self.files, self._path("snapshots"))
        return os.path.join(self.path, "snapshots", group)

    def _identify(self, cluster: str, node: str, engine: str, unix_ms: int) -> None:
        path = self._path("identity.json")
        identity = self._read("identity.json")
        if identity is None:
            if self.files.exists(self._path("wal")) or self.files.exists(self._path("state.json")):
                raise DamagedDirectory(path, "missing, though there is a log beside it")
            if self.files.exists(self.restored_path) or self.files.exists(f"{self.restored_path}.partial"):
                raise WrongDirectory(
                    f"{self.path}: `quorate restore` was interrupted here: empty the directory and run it again", path=self.path
                )
            self._sync_own_name()
            self.storage = self._rng.randbytes(16).hex()
            self._amend_identity(format=OLDER_FORMAT, cluster=cluster, engine=engine, node=node, storage=self.storage)
            return
        for name, ours in (("cluster", cluster), ("engine", engine), ("node", node)):
            theirs = _text(identity, name, path)
            if theirs != ours:
                raise WrongDirectory(
                    f"{self.path} belongs to {name} {theirs!r}, this node is configured for {name} {ours!r}: "
                    "correct the configuration, or name another data directory",
                    path=self.path,
                )
        self._identity = identity
        if "backup" in identity and "storage" not in identity:
            self._amend_identity(storage=f"{self._rng.randbytes(16).hex()}{STARTED_AT}{unix_ms}{OF_BACKUP}{identity['backup']}")
        self.storage = _text(self._identity, "storage", path)
        if not self.is_upgraded:
            self._amend_identity(format=OLDER_FORMAT)

    def _sync_own_name(self) -> None:
        """An earlier start may have made this directory and failed to sync its name."""
        try:
            self.files.sync_directory(os.path.dirname(self.path))
        except OSError as problem:
            # Nothing was made in a parent that may not be opened, or whose file system syncs no directories (EINVAL).
            if problem.errno not in (EACCES, EPERM, EINVAL):
                raise

    def _begin(self) -> None:
        path = self._path("state.json")
        state = self._read("state.json")
        if state is not None:
            self.incarnation = _integer(state, "incarnation", path)
            self._has_journal = bool(_integer(state, "journal", path))
        elif self.files.exists(self._path("wal")):
            raise DamagedDirectory(path, "missing, though there is a log beside it")
        self._read_bootstrap()
        founded, where = self._read("groups.json") or {}, self._path("groups.json")
        self.founded = {group: _configuration(founded, group, where) for group in founded}
        with suppress(DamagedDirectory):  # absent or damaged: it is only shown
            self.last_backup_unix_ms = _integer(self._read("last-backup.json") or {}, "unix_ms", self.path)
        self.next_incarnation()  # syncs this directory
        if self.files.exists(self._path("snapshots")):
            self.files.sync_directory(self._path("snapshots"))

    def _read_bootstrap(self) -> None:
        bootstrap = self._read("bootstrap.json")
        if bootstrap is not None:
            where = self._path("bootstrap.json")
            self.bootstrap = _configuration(bootstrap, "members", where, _integer(bootstrap, "index", where))

    def _write_state(self, incarnation: int) -> None:
        self._write("state.json", {"incarnation": incarnation, "journal": int(self._has_journal)})
        self.incarnation = incarnation

    def _path(self, name: str) -> str:
        return os.path.join(self.path, name)

    def _write(self, name: str, fields: Fields) -> None:
        text = json.dumps({**fields, "crc32": _checksum(fields)}, indent=1)
        replace_file(self.files, self._path(name), text.encode() + b"\n")

    def _read(self, name: str) -> Fields | None:
        """The checked fields of a file; None if there is none."""
        path = self._path(name)
        if not self.files.exists(path):
            return None
        try:
            fields = json.loads(read_file(self.files, path))
        except ValueError as problem:
            raise DamagedDirectory(path, f"no JSON: {problem}") from None
        if not isinstance(fields, dict):
            raise DamagedDirectory(path, "no JSON object")
        version = fields.get("format", FORMAT)
        if isinstance(version, int) and version > FORMAT:
            raise NewerFormat(path, version, FORMAT)
        if fields.pop("crc32", None) != _checksum(fields):
            raise DamagedDirectory(path, "its checksum is wrong; it was damaged, or changed by hand")
        return fields


def first_start_unix_ms(storage: str) -> int | None:
    """The time at which the restored disk with this storage id was first started. None if the id contains no time."""
    unix_ms = storage.partition(OF_BACKUP)[0].partition(STARTED_AT)[2]
    return int(unix_ms) if unix_ms.isdecimal() else None


def cluster_id_of(first: Configuration) -> str:
    """The hash of the first members, whose storage ids are random. Without their addresses, which each node's file may spell otherwise."""
    members = [(member.name, member.number, member.storage) for member in first.members]
    return blake2b(json.dumps(members).encode(), digest_size=8).hexdigest()


def _claim(files: Files, path: str) -> Callable[[], None]:
    """Lock the directory; DirectoryInUse if another process has it."""
    try:
        return files.claim(os.path.join(path, "lock"))
    except BlockingIOError as taken:
        holder = taken.strerror
        raise DirectoryInUse(
            f"{path} is in use by process {holder}: stop that node first, or name another data directory", path=path, pid=holder
        ) from None


def _checksum(fields: Fields) -> int:
    return crc32(json.dumps(fields, sort_keys=True).encode())


def _text(fields: Fields, name: str, path: str) -> str:
    value = fields.get(name)
    if not isinstance(value, str):
        raise DamagedDirectory(path, f"{name} is missing")
    return value


def _integer(fields: Fields, name: str, path: str) -> int:
    value = fields.get(name)
    if not isinstance(value, int):
        raise DamagedDirectory(path, f"{name} is missing")
    return value


def _configuration(fields: Fields, name: str, path: str, index: int = 0) -> Configuration:
    try:
        return Configuration.decode(_text(fields, name, path).encode(), index)
    except (ValueError, TypeError) as problem:
        raise DamagedDirectory(path, f"no configuration: {problem}") from None
