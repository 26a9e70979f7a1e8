"""Restoring a backup: on each node an empty data directory becomes that of a member of a new cluster.

The rules, so that nobody mistakes the new cluster for the old one:
- its disks have new storage ids, so it has another cluster id, and nodes of two ids refuse each other, whatever their names;
- its logs and revisions go on from the next multiple of 2^40, far beyond what the old cluster can have reached since the backup. Lease ids
  are indices of the log, so none is given twice. Watches of earlier revisions end with Compacted, sessions are forgotten;
- a cluster that was itself restored since the backup has jumped too, and the backup cannot know that: `after` is a revision of that
  cluster, and every group jumps beyond it;
- each node says by its storage id which backup it holds and where `after` took it, and the cluster forms only of nodes that say the same
  (runtime/forming.py).
"""

import os
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from quorate.cluster.backup.verification import rebuild
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.runtime.config import UNSAFE, ConfigError, NodeConfig
from quorate.cluster.runtime.group_machine import GroupMachine
from quorate.cluster.runtime.restored import AFTER
from quorate.cluster.runtime.services import KEYVALUE, make_machine
from quorate.cluster.service.keyvalue import KeyValueMachine
from quorate.cluster.service.limits import CHOSEN_LEASE_ID_MIN
from quorate.cluster.service.snapshot import renumbered
from quorate.cluster.storage.backups import BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.wire.errors import BadRequest

STEP = 1 << 40
"""A year of writes at 37,000 a second; 8,000 restorations fit below the lease ids that callers choose."""

AFTER_MAX = CHOSEN_LEASE_ID_MIN - STEP - 1
"""Leaves the new cluster a whole step below those ids."""

FILE_MODE = 0o640
"""As the other files of a data directory."""


@dataclass(frozen=True, slots=True)
class Restored:
    """What a data directory was given."""

    header: BackupHeader
    revision: int
    """The greatest that a group goes on from: the `after` of a later restoration that replaces this cluster."""


def restore(read: Callable[[int], bytes], name: str, config: NodeConfig, *, after: int = 0) -> Restored:
    """Prepare the data directory of this node, which must be empty. The first start of all nodes together ends the restoration.
    `after`: a revision that the replaced cluster has given."""
    if not 0 <= after <= AFTER_MAX:
        raise BadRequest(f"--after takes a revision from 0 to {AFTER_MAX}, not {after}; greater numbers are lease ids that callers choose")
    backup = BackupReader(read, name)
    header = backup.header
    if config.engine in UNSAFE:
        raise ConfigError(f"a backup is not restored into this engine: {UNSAFE[config.engine]} Choose another `engine`")
    least = _next_step(after)
    steps: list[int] = []  # where the backup alone takes each group
    with DataDirectory.prepare(config.data) as directory:
        partial = f"{directory.restored_path}.partial"
        try:
            with open(partial, "xb", opener=lambda path, flags: os.open(path, flags, FILE_MODE)) as file:
                restored = BackupWriter(file.write, header)
                for group in backup.groups():
                    steps.append(_next_step(group.index))
                    _restore_group(backup, group, max(steps[-1], least), config, restored)
                restored.finish()
                file.flush()
                os.fsync(file.fileno())
            # An `after` that moves no group is not named: such a node holds the same as one that was given none.
            origin = f"{backup.fingerprint}{AFTER}{least}" if any(step < least for step in steps) else backup.fingerprint
            directory.record_restored(partial, origin, cluster=config.cluster, node=config.node, engine=config.engine)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(partial)
    return Restored(header, max([least, *steps]))


def _next_step(index: int) -> int:
    return (index // STEP + 1) * STEP


def _restore_group(backup: BackupReader, group: GroupHeader, index: int, config: NodeConfig, restored: BackupWriter) -> None:
    if not group.group.startswith(OWN_GROUP):
        known = config.of_group(group.group).machine
        if group.group != DEFAULT_GROUP and group.group not in config.groups:
            raise ConfigError(f"the backup has a group {group.group!r}, which the configuration does not name under `groups`")
        if known != group.machine:
            raise ConfigError(f"group {group.group!r} has the machine {group.machine!r} in the backup, and {known!r} in the configuration")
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
