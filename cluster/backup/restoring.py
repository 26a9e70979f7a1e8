"""Restoring a backup: on each node an empty data directory becomes that of a member of a new cluster.

The rules, so that nobody mistakes the new cluster for the old one:
- its disks have new storage ids, so it has another cluster id, and nodes of two ids refuse each other, whatever their names;
- its logs and revisions go on from the next multiple of 2^40, far beyond what the old cluster can have reached since the backup. Lease ids
  are indices of the log, so none is given twice. Watches of earlier revisions end with Compacted, sessions are forgotten;
- each node says by its storage id which backup it holds, and the cluster forms only of nodes that hold the same (runtime/forming.py).
"""

import os
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress

from quorate.cluster.backup.verification import rebuild
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.runtime.config import UNSAFE, ConfigError, NodeConfig
from quorate.cluster.runtime.group_machine import GroupMachine
from quorate.cluster.runtime.services import KEYVALUE, make_machine
from quorate.cluster.service.keyvalue import KeyValueMachine
from quorate.cluster.service.snapshot import renumbered
from quorate.cluster.storage.backups import BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.directory import DataDirectory

STEP = 1 << 40
"""A year of writes at 37,000 a second; 8,000 restorations fit below the lease ids that callers choose."""

FILE_MODE = 0o640
"""As the other files of a data directory."""


def restore(read: Callable[[int], bytes], name: str, config: NodeConfig) -> BackupHeader:
    """Prepare the data directory of this node, which must be empty. The first start of all nodes together ends the restoration."""
    backup = BackupReader(read, name)
    header = backup.header
    if config.engine in UNSAFE:
        raise ConfigError(f"a backup is not restored into this engine: {UNSAFE[config.engine]} Choose another `engine`")
    with DataDirectory.prepare(config.data) as directory:
        partial = f"{directory.restored_path}.partial"
        try:
            with open(partial, "xb", opener=lambda path, flags: os.open(path, flags, FILE_MODE)) as file:
                restored = BackupWriter(file.write, header)
                for group in backup.groups():
                    _restore_group(backup, group, config, restored)
                restored.finish()
                file.flush()
                os.fsync(file.fileno())
            directory.record_restored(partial, backup.fingerprint, cluster=config.cluster, node=config.node, engine=config.engine)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(partial)
    return header


def _restore_group(backup: BackupReader, group: GroupHeader, config: NodeConfig, restored: BackupWriter) -> None:
    if not group.group.startswith(OWN_GROUP):
        known = config.of_group(group.group).machine
        if group.group != DEFAULT_GROUP and group.group not in config.groups:
            raise ConfigError(f"the backup has a group {group.group!r}, which the configuration does not name under `groups`")
        if known != group.machine:
            raise ConfigError(f"group {group.group!r} has the machine {group.machine!r} in the backup, and {known!r} in the configuration")
    index = (group.index // STEP + 1) * STEP
    machine = GroupMachine(_EncodedKeys(index) if group.machine == KEYVALUE.name else make_machine(group.machine))
    rebuild(backup, group, machine)
    machine.begin_anew(index)
    restored.begin(GroupHeader(group.group, group.machine, index, 0))
    for part in machine.freeze()():
        restored.add(part)
    restored.end()


class _EncodedKeys(KeyValueMachine):
    """Keeps its state as bytes, renumbered to `index`: to build a million keys only to encode them again takes seconds."""

    def __init__(self, index: int) -> None:
        super().__init__()
        self._index = index
        self._parts: list[bytes] = []

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        self._parts = list(renumbered(chunks, self._index))
        yield
        return iter(())

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return lambda: iter(self._parts)
