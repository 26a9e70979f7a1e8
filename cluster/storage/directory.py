"""The data directory, which stores a node's identity, its number of starts, the initial members, and whether it last shut down cleanly.

    lock              held by the one process that uses the directory
    identity.json     the format, cluster, engine, node and storage id, which is durable before it is sent to any peer; also the
                      original addresses and, on a node that joined later, the cluster id
    state.json        the incarnation, which is incremented durably at each start, whether the log and bootstrap.json exist,
                      and where in the log the recent runs began
    bootstrap.json    the cluster's initial configuration; absent if the node has not bootstrapped a cluster
    groups.json       the groups that were created through the default group's log, and the initial members of each
    restored.backup   the state from a backup, kept until the restored cluster first starts. Until the node is started, identity.json
                      identifies the backup instead of a storage id
    last-backup.json  the time at which the last backup of the cluster completed
    clean.json        the end of the log at a clean shutdown; removed before anything is appended to the log
    high-water        how far this node's log and those of its peers are known to have been durable (high_water.py)
    quarantine.json   why the directory must not be used as it is, and whether the node is suspended or starts again with another id
    damaged/N/        the files of a node that has lost writes, as a data directory of their own, until the node has been rebuilt
    probe             written by an idle node to detect a stalled disk; never read
    wal/              the write-ahead log
    snapshots/GROUP/  snapshots

A file here gets its name only after its contents are synced, but an earlier process may have failed to sync the name. Each start
therefore syncs the directories before it relies on their entries. Writing state.json syncs the data directory itself.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from errno import EACCES, EINVAL, EPERM
from hashlib import blake2b
from random import Random, SystemRandom
from typing import NamedTuple

from quorate.cluster.founding import ORIGIN_SEPARATOR
from quorate.cluster.replicated_log import FIRST_COMMANDS_VERSION, FORMATS, REBUILD_COMMANDS_VERSION
from quorate.cluster.security.file_modes import SYSTEM_ENTRIES
from quorate.cluster.storage.errors import DamagedDirectory, DamagedLog, DirectoryInUse, StorageError, WrongDirectory
from quorate.cluster.storage.files import Files, RealFiles, make_directory
from quorate.cluster.storage.high_water import RUNS_MAX, HighWaterFile, Mark, decode_marks, encode_marks, includes
from quorate.cluster.storage.journal import JournalOptions, Loop, WriteAheadLog
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.cluster.storage.metadata import FORMAT, Fields, MetadataFiles, configuration_field, integer_field, text_field
from quorate.cluster.storage.quarantine import LASTING, ONCE, QuarantineOrder, damaged_path, unused_aside
from quorate.cluster.storage.storage_ids import BACKUP_SEPARATOR, START_TIME_SEPARATOR, new_storage_id, successor_of, supersedes
from quorate.cluster.storage.wal import LogPosition
from quorate.protocols.core import INCARNATION_MAX, Configuration

IGNORED_ENTRIES = ("lock", *SYSTEM_ENTRIES)
"""The file names that are ignored when checking whether a directory is empty."""
ENTRIES = frozenset(
    name + suffix
    for name in (
        *("lock", "identity.json", "state.json", "bootstrap.json", "groups.json", "restored.backup", "last-backup.json", "clean.json"),
        *("high-water", "quarantine.json", "damaged", "probe", "wal", "snapshots"),
    )
    for suffix in ("", ".partial")
)
"""The names that a node uses. Each start makes them private, because earlier releases, copies and Kubernetes give a group access."""


class Identity(NamedTuple):
    """The cluster, engine and node that a data directory belongs to."""

    cluster: str
    engine: str
    node: str


EMBEDDED = Identity("embedded", "raft", "embedded")
"""The identity of every embedded node. It is stored in data directories and must never change."""


class DataDirectory:
    """An open data directory. This process holds a lock on the directory until `close` is called. Use `DataDirectory.open` to create an
    instance.
    """

    def __init__(self, path: str, files: Files, rng: Random, release: Callable[[], None]) -> None:
        self.path = path
        self.files = files
        self._rng = rng
        self.storage = ""
        """The storage id, which identifies this disk in cluster configurations and peer handshakes."""
        self.last_backup_unix_ms = 0
        self.incarnation = 0
        self.runs: list[Mark] = []
        """The position in the log at which each recent run began, oldest first."""
        self.high_water = HighWaterFile(files, self._path("high-water"))
        self.repair_reason = ""
        """The reason why the files in `damaged_path` were given up, or an empty string if there were none at the start."""
        self.suspension = ""
        """The reason why the node must not use the log in this run (node/suspension.py), or an empty string."""
        self.bootstrap: Configuration | None = None
        self.created_groups: dict[str, Configuration] = {}
        """The initial members of each service group that this node knows of."""
        self._release: Callable[[], None] | None = release
        self._has_journal = False
        self._identity: Fields = {}
        self._groups_by_lower_case: dict[str, str] = {}
        self.metadata = MetadataFiles(files, path)

    @property
    def cluster_id(self) -> str:
        """The id that distinguishes this cluster from other clusters with the same name, or an empty string if this node has not learned
        the id yet.
        """
        return cluster_id_of(self.bootstrap) if self.bootstrap is not None else str(self._identity.get("cluster_id", ""))

    @property
    def commands_version(self) -> int:
        """The newest command version that the logs in this directory are allowed to use."""
        stored = self._identity.get("format")
        return next((version for version, formats in FORMATS.items() if formats.directory == stored), FIRST_COMMANDS_VERSION)

    @property
    def is_upgraded(self) -> bool:
        """True if the directory is allowed to contain data that no earlier release can read."""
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
    ) -> DataDirectory:
        """Creates or opens the directory and starts a new incarnation. Raises StorageError if the directory cannot be used.

        `rng` generates the storage id, which must be unique. The default generator uses the system's randomness, and only simulations
        replace it. `unix_ms` is the current time, which becomes part of the storage id at the first start after a restore.
        """
        files = files or RealFiles()
        where = os.path.abspath(path)
        make_directory(files, where)
        directory = DataDirectory(where, files, rng or SystemRandom(), lock_directory(files, where))
        try:
            directory._identify(cluster, node, engine, unix_ms)
            files.make_private(where, ENTRIES)
            directory._leave_quarantine()
            directory._begin()
        except BaseException:
            directory.close()
            raise
        return directory

    @staticmethod
    def examine(path: str | os.PathLike[str], files: Files) -> tuple[DataDirectory, Identity]:
        """Opens the data directory of a stopped node without incrementing its incarnation. Returns a pair: the directory and its
        `Identity`.

        The directory is not modified if `files` is read-only.
        """
        where = os.path.abspath(path)
        if not files.exists(os.path.join(where, "identity.json")):
            raise WrongDirectory(f"{where} is not the data directory of a node: it has no identity.json", path=where)
        directory = DataDirectory(where, files, SystemRandom(), lock_directory(files, where))
        try:
            identity, state = directory.metadata.read("identity.json"), directory.metadata.read("state.json")
            assert identity is not None, where
            if state is None or not state.get("journal"):
                raise WrongDirectory(f"{where} has no log, because its node has never been part of a cluster", path=where)
            directory._has_journal, directory._identity, directory.storage = True, identity, str(identity.get("storage"))
            directory._read_bootstrap()
            return directory, Identity(*(text_field(identity, name, directory._path("identity.json")) for name in Identity._fields))
        except BaseException:
            directory.close()
            raise

    @staticmethod
    def salvage(path: str, files: Files) -> tuple[DataDirectory, Identity | None, list[StorageError]]:
        """Reads the small files that are valid. Returns the unlocked directory, its identity if known, and what is wrong with it."""
        directory, identity = DataDirectory(path, files, SystemRandom(), lambda: None), None
        errors: list[StorageError] = []

        def read_identity() -> None:
            nonlocal identity
            fields = directory.metadata.read("identity.json") or {}
            identity = Identity(*(text_field(fields, name, directory._path("identity.json")) for name in Identity._fields))
            directory._identity, directory.storage = fields, str(fields.get("storage", ""))

        def read_quarantine() -> None:
            if (fields := directory.metadata.read("quarantine.json")) and (order := QuarantineOrder.decode(fields)).applies_to(
                directory.storage
            ):
                errors.append(WrongDirectory(order.reason))

        for read in (read_identity, directory._read_state, directory._read_bootstrap, directory._read_groups, read_quarantine):
            try:
                read()
            except DamagedDirectory as error:
                errors.append(error)
        directory._has_journal = True
        return directory, identity, errors

    @staticmethod
    def prepare(path: str | os.PathLike[str], files: Files | None = None, rng: Random | None = None) -> DataDirectory:
        """Opens an empty directory so that `record_restored` can be called on it. Raises `WrongDirectory` if the directory is not empty."""
        files, where = files or RealFiles(), os.path.abspath(path)
        make_directory(files, where)
        if found := [name for name in files.list(where) if name not in IGNORED_ENTRIES]:
            raise WrongDirectory(
                f"{where} is not empty (it contains {found[0]}); a backup can be restored only into an empty directory, so stop the node "
                "and move its files away first",
                path=where,
            )
        files.make_private(where, ENTRIES)
        return DataDirectory(where, files, rng or SystemRandom(), lock_directory(files, where))

    def __enter__(self) -> DataDirectory:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @property
    def is_open(self) -> bool:
        return self._release is not None

    def close(self) -> None:
        """Releases the lock, so that another process can open the directory."""
        if self._release is not None:
            self._release()
            self._release = None

    def next_incarnation(self) -> int:
        """Increments the incarnation durably without restarting the node. This is needed, for example, when an incarnation has used up its
        request tokens.
        """
        if self.incarnation >= INCARNATION_MAX:
            raise StorageError(
                f"{self.path}: the node has reached the maximum incarnation number ({self.incarnation}); run `quorate member "
                "replace` for this node"
            )
        self._write_state(self.incarnation + 1)
        return self.incarnation

    def record_bootstrap(self, configuration: Configuration) -> None:
        """Durably records the cluster's initial configuration, which can be set only once."""
        if self.bootstrap is not None and self.bootstrap != configuration:
            raise WrongDirectory(f"{self.path} was already bootstrapped with a different configuration: {self.bootstrap}")
        self.metadata.write("bootstrap.json", {"members": configuration.encode().decode(), "index": configuration.index})
        self.bootstrap = configuration
        self._write_state(self.incarnation)

    def record_cluster_id(self, cluster_id: str) -> None:
        """Records the cluster id on a node that does not have the cluster's initial configuration."""
        assert not self.cluster_id, self.cluster_id
        self._amend_identity(cluster_id=cluster_id)

    def record_commands_version(self, version: int) -> None:
        """Durably raises the directory's format, so that the logs are allowed to use this command version. The format is never lowered."""
        self._amend_identity(format=FORMATS[max(version, self.commands_version)].directory)

    def record_addresses(self, addresses: str) -> bool:
        """Records the node's current addresses. Returns True if the node has ever been started with different addresses."""
        has_moved = self._identity.get("addresses", addresses) != addresses
        self._amend_identity(addresses="moved" if has_moved else addresses)
        return has_moved

    def _amend_identity(self, **fields: str | int) -> None:
        if (amended := {**self._identity, **fields}) != self._identity:
            self.metadata.write("identity.json", amended)
            self._identity = amended

    @property
    def restored_path(self) -> str:
        """The path of the backup file to install at the first start."""
        return self._path("restored.backup")

    def record_restored(self, partial: str, origin: str, *, cluster: str, node: str, engine: str) -> None:
        """Sets up the directory for a node that will start from a backup.

        `partial` is the path of the backup file, which must already be durable. `origin` is the fingerprint of the backup.
        """
        self.files.rename(partial, self.restored_path)
        self.files.sync_directory(self.path)
        # The storage id is generated at the first start. An older release would not renumber the state, but it cannot start here, because
        # it rejects a directory without a storage id.
        self.metadata.write("identity.json", {"format": FORMAT, "cluster": cluster, "engine": engine, "node": node, "backup": origin})

    def remove_restored(self) -> None:
        """Removes the backup file once its contents are in the snapshots and the log."""
        self.files.remove(self.restored_path)
        self.files.sync_directory(self.path)

    def record_backup(self, unix_ms: int) -> None:
        self.last_backup_unix_ms = unix_ms
        self.metadata.write("last-backup.json", {"unix_ms": unix_ms})

    def record_created_group(self, group: str, members: Configuration) -> None:
        """Durably records a new group before this node participates in it, so that the node can host it immediately after a restart."""
        assert self.created_groups.get(group, members) == members, (group, self.created_groups)
        created_groups = {**self.created_groups, group: members}
        self.metadata.write("groups.json", {name: began.encode().decode() for name, began in created_groups.items()})
        self.created_groups = created_groups

    def open_journal(self, loop: Loop, options: JournalOptions | None = None) -> WriteAheadLog:
        """Recovers the log. After a clean shutdown, also checks that the log ends at the position recorded in clean.json.

        Raises `DamagedLog` if the log is corrupt.
        """
        clean = self.clean_end()
        journal = WriteAheadLog.open(
            self._path("wal"),
            loop,
            fresh=not self._has_journal,
            # A mark beyond the recorded end shows that clean.json is left over from an earlier copy of the directory.
            clean=clean if clean and clean.sequence >= self.reached_sequence else None,
            reached_sequence=self.reached_sequence or (clean.sequence if clean else 0),
            files=self.files,
            options=options,
            rng=self._rng,
            before_first_write=None if clean is None else self._remove_clean_mark,
        )
        if not self._has_journal:
            self._has_journal = True
            self._write_state(self.incarnation)
        return journal

    def clean_end(self) -> LogPosition | None:
        """Returns the end of the log at the last shutdown, if that was clean."""
        clean = self.metadata.read("clean.json")
        return (
            None if clean is None else LogPosition(*(integer_field(clean, name, self._path("clean.json")) for name in LogPosition._fields))
        )

    @property
    def reached_sequence(self) -> int:
        """The batch that the log has reached according to its high-water mark, or 0 if there is no mark."""
        mark = self.high_water.marks.get(self.storage)
        return mark.sequence if mark else 0

    @property
    def is_alone(self) -> bool:
        """True if the node is known to have formed its cluster by itself, and never to have had a peer."""
        is_founder = self.bootstrap is not None and len(self.bootstrap.members) == 1
        return is_founder and self.commands_version >= REBUILD_COMMANDS_VERSION and self.high_water.marks.keys() == {self.storage}

    def missing_end(self, journal: WriteAheadLog) -> DamagedLog | None:
        """Returns the evidence that the end of a recovered log is missing, if there is any."""
        end, mark = journal.recovery.position, self.high_water.marks.get(self.storage)
        if journal.recovery.cut_off or mark is None or includes([*self.runs, Mark(INCARNATION_MAX + 1, 0, end.sequence)], mark):
            return journal.recovery.cut_off
        what = f"the log ends with batch {end.sequence}, but it had reached batch {mark.sequence} in incarnation {mark.incarnation}"
        return DamagedLog(self._path("wal"), end.offset, what)

    def check_complete(self, journal: WriteAheadLog) -> None:
        """Raises StorageError unless the log is known to be complete."""
        if damage := self.missing_end(journal):
            raise damage
        if not self.high_water.is_stored and self.runs and not self.files.exists(self._path("clean.json")):
            raise DamagedDirectory(self._path("high-water"), "the file is missing or corrupt, so the log might be incomplete")

    def begin_run(self, journal: WriteAheadLog) -> None:
        """Durably records where this run begins in the log. Raises StorageError unless the log is complete."""
        self.check_complete(journal)
        if not self.high_water.is_stored:
            self.high_water.save({})
        self.runs = [*self.runs, Mark(self.incarnation, self._rng.getrandbits(64), journal.sequence)][-RUNS_MAX:]
        self._write_state(self.incarnation)

    def forbid(self, reason: str) -> None:
        """Makes every later `open` raise WrongDirectory."""
        self._quarantine(reason)

    def suspend(self, reason: str, *, is_lasting: bool) -> None:
        """Makes the next `open` set `suspension`, or every later one if `is_lasting` is True."""
        self._quarantine(reason, suspension=LASTING if is_lasting else ONCE)

    def give_up(self, reason: str, *, recorded: str, offered: str) -> None:
        """Makes the next `open` set the files aside, and start empty with an id that the cluster accepts in the place of `recorded`."""
        successor = offered if offered == recorded or supersedes(offered, recorded) else successor_of(recorded, self._rng)
        self._quarantine(reason, successor=successor, aside=unused_aside(self.files, self.path))

    def _quarantine(self, reason: str, **fields: str) -> None:
        self.metadata.write("quarantine.json", QuarantineOrder(reason, self.cluster_id, self.storage, **fields)._asdict())

    def stand_in(self) -> DataDirectory:
        """Returns the empty directory in memory on which a suspended node runs. It has an unused successor id, and the peers' marks."""
        other = DataDirectory(self.path, MemoryFiles(), self._rng, lambda: None)
        other.storage, other.suspension, other.repair_reason = successor_of(self.storage, self._rng), self.suspension, self.repair_reason
        other._identity = {**self._identity, "storage": other.storage, "cluster_id": self.cluster_id}
        other.high_water.marks = dict(self.high_water.marks)
        other.next_incarnation()
        return other

    def _leave_quarantine(self) -> None:
        """Carries out quarantine.json. After a crash, the next start repeats the remaining steps."""
        if (fields := self.metadata.read("quarantine.json")) is None:
            return
        if (order := QuarantineOrder.decode(fields)).applies_to(self.storage):
            if order.successor:
                order.set_aside(self.files, self.path)
                self._amend_identity(storage=order.successor, cluster_id=order.cluster_id, repair=order.reason)
                self.storage = order.successor
            elif order.suspension:
                self.suspension = order.reason
            else:
                raise WrongDirectory(f"{self.path}: {order.reason}", path=self.path)
        if not (self.suspension and order.suspension == LASTING):
            self.files.remove(self._path("quarantine.json"))

    def record_repair_reason(self, reason: str) -> None:
        self._amend_identity(repair=reason)

    @property
    def damaged_path(self) -> str:
        return damaged_path(self.path)

    def remove_damaged(self) -> None:
        with suppress(FileNotFoundError):
            self.files.remove_tree(self.damaged_path)

    def _remove_clean_mark(self) -> None:
        self.files.remove(self._path("clean.json"))
        self.files.sync_directory(self.path)

    def close_journal(self, journal: WriteAheadLog) -> None:
        """Writes the queued records, stops the log, and records a clean shutdown unless the log has failed."""
        position = journal.close()
        if position is not None:
            self.metadata.write("clean.json", position._asdict())

    @property
    def sync_method(self) -> str:
        """A description of how the log is synced in this directory."""
        return self.files.sync_method(self._path("wal"))

    def snapshots_path(self, group: str) -> str:
        """Returns the directory of the group's SnapshotStore."""
        make_directory(self.files, self._path("snapshots"))
        other = self._groups_by_lower_case.setdefault(group.lower(), group)
        # By default, macOS ignores case in file names. Two groups in one directory would delete each other's snapshots.
        if other != group and self.files.exists(self._path("SNAPSHOTS")):
            raise WrongDirectory(
                f"the file system of {self.path} ignores case, so it cannot store both of the groups {other!r} and {group!r}; "
                "rename one of them, or use a case-sensitive volume",
                path=self.path,
            )
        return os.path.join(self.path, "snapshots", group)

    def _identify(self, cluster: str, node: str, engine: str, unix_ms: int) -> None:
        path = self._path("identity.json")
        identity = self.metadata.read("identity.json")
        if identity is None:
            if self.files.exists(self._path("wal")) or self.files.exists(self._path("state.json")):
                raise DamagedDirectory(path, "the file is missing, but the directory contains a log")
            if self.files.exists(self.restored_path) or self.files.exists(f"{self.restored_path}.partial"):
                raise WrongDirectory(
                    f"{self.path}: `quorate restore` was interrupted; empty the directory and run the command again", path=self.path
                )
            self._sync_parent()
            self.storage = new_storage_id(self._rng)
            first_format = FORMATS[FIRST_COMMANDS_VERSION].directory
            self._amend_identity(format=first_format, cluster=cluster, engine=engine, node=node, storage=self.storage)
            return
        for name, ours in (("cluster", cluster), ("engine", engine), ("node", node)):
            theirs = text_field(identity, name, path)
            if theirs != ours:
                raise WrongDirectory(
                    f"{self.path} belongs to {name} {theirs!r}, but this node is configured for {name} {ours!r}; correct the "
                    "configuration, or use another data directory",
                    path=self.path,
                )
        self._identity = identity
        if "backup" in identity and "storage" not in identity:
            self._amend_identity(
                storage=f"{new_storage_id(self._rng)}{START_TIME_SEPARATOR}{unix_ms}{BACKUP_SEPARATOR}{identity['backup']}"
            )
        self.storage = text_field(self._identity, "storage", path)
        self.record_commands_version(FIRST_COMMANDS_VERSION)

    def _sync_parent(self) -> None:
        """Syncs the parent directory. An earlier start might have created the data directory without making its directory entry durable."""
        try:
            self.files.sync_directory(os.path.dirname(self.path))
        except OSError as problem:
            # If the parent cannot be opened, or its file system cannot sync directories (EINVAL), an earlier start cannot have created this
            # directory.
            if problem.errno not in (EACCES, EPERM, EINVAL):
                raise

    def _read_state(self) -> Fields | None:
        path = self._path("state.json")
        state = self.metadata.read("state.json")
        if state is not None:
            self.incarnation = integer_field(state, "incarnation", path)
            self._has_journal = bool(integer_field(state, "journal", path))
            if "runs" in state:
                self.runs = decode_marks(bytes.fromhex(text_field(state, "runs", path)), "")
        elif self.files.exists(self._path("wal")):
            raise DamagedDirectory(path, "the file is missing, but the directory contains a log")
        return state

    def _read_groups(self) -> None:
        groups, where = self.metadata.read("groups.json") or {}, self._path("groups.json")
        self.created_groups = {group: configuration_field(groups, group, where) for group in groups}

    def _begin(self) -> None:
        state = self._read_state()
        if self.files.exists(self.damaged_path):
            self.repair_reason = str(self._identity.get("repair", ""))
        self._read_bootstrap()
        if self.bootstrap is None and state is not None and state.get("bootstrap"):
            raise DamagedDirectory(self._path("bootstrap.json"), "the file is missing, but this node has bootstrapped a cluster")
        self._read_groups()
        with suppress(DamagedDirectory):  # The time is only informational, so the file may be missing or damaged.
            self.last_backup_unix_ms = integer_field(self.metadata.read("last-backup.json") or {}, "unix_ms", self.path)
        self.next_incarnation()  # This also syncs the directory.
        if self.files.exists(self._path("snapshots")):
            self.files.sync_directory(self._path("snapshots"))

    def _read_bootstrap(self) -> None:
        bootstrap = self.metadata.read("bootstrap.json")
        if bootstrap is not None:
            where = self._path("bootstrap.json")
            self.bootstrap = configuration_field(bootstrap, "members", where, integer_field(bootstrap, "index", where))

    def _write_state(self, incarnation: int) -> None:
        runs = {"runs": encode_marks(self.runs, "").hex()} if self.runs else {}
        self.metadata.write(
            "state.json", {"incarnation": incarnation, "journal": int(self._has_journal), "bootstrap": bool(self.bootstrap), **runs}
        )
        self.incarnation = incarnation

    def _path(self, name: str) -> str:
        return os.path.join(self.path, name)

    def rewrite(self, name: str) -> None:
        """Replaces a metadata file with what this process stored."""
        with self.metadata.lock:
            self.metadata.rewrite(name)


def cluster_id_of(first: Configuration) -> str:
    """Returns the cluster id, which is a hash of the initial members and their random storage ids, after the origin of a restored cluster.

    Addresses are excluded from the hash, because different nodes can spell the same address differently.
    """
    members = [(member.name, member.number, member.storage) for member in first.members]
    own = blake2b(json.dumps(members).encode(), digest_size=8).hexdigest()
    origin = next((member.storage.partition(ORIGIN_SEPARATOR)[2] for member in first.members), "")
    return f"{origin}{ORIGIN_SEPARATOR}{own}" if origin else own


def lock_directory(files: Files, path: str) -> Callable[[], None]:
    """Locks the directory. Raises DirectoryInUse if another process holds the lock."""
    try:
        return files.claim(os.path.join(path, "lock"))
    except BlockingIOError as taken:
        holder = taken.strerror
        raise DirectoryInUse(
            f"{path} is in use by process {holder}; stop that node first, or use another data directory", path=path, pid=holder
        ) from None
