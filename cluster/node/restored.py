"""Handles the first start of a node that was restored from a backup.

Each group's state in the backup is installed as a snapshot, and the group's log starts after that snapshot.

Revisions, lease ids and fencing tokens are derived from the log index. They must exceed those of every earlier cluster, including other
clusters that were restored after the backup was taken. The backup has no record of such clusters, so the logs start at an index equal to
the Unix time in microseconds. Each member records the time of its first start in its storage id, and the initial configuration contains all
storage ids. All members therefore compute the same index, even if their clocks differ.

The initial configuration is stored durably before anything is installed, and the node does not participate until all groups are installed.
After a crash, the installation is repeated with the same result.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from statistics import median_high

from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage.backups import BackupReader, GroupHeader
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.files import reader_of
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.cluster.storage.storage_ids import first_start_unix_ms
from quorate.logs import logger
from quorate.protocols.core import Configuration, Snapshot
from quorate.protocols.core.machine import hooks_of

ENTRIES_PER_MS_MAX = 1_000
"""An upper bound on the rate at which a log index or a revision grows.

No group sustains a million writes per second, so neither number overtakes the Unix time in microseconds.
"""

STEP = 1 << 40
"""The amount that is added to the backup's index to get the starting index, if the members' clocks are unusable.

The amount exceeds the number of entries written in a year at 35,000 writes per second.
"""

START_INDEX_MAX = (1 << 53) - STEP
"""The highest index at which a restored log can start.

Indexes must stay below 2^53, because larger numbers are reserved for caller-chosen lease ids and cannot be represented exactly as float64.
The Unix time in microseconds reaches this limit in the year 2255.
"""


async def install_restored(directory: DataDirectory, journal: WriteAheadLog, members: Configuration) -> bool:
    """Installs the backup that `quorate restore` left in the data directory. Returns False if the directory contains no backup."""
    if not directory.files.exists(directory.restored_path):
        return False
    for group, snapshot in (await asyncio.to_thread(_write_snapshots, directory, members)).items():
        durable = asyncio.get_running_loop().create_future()
        journal.group(group).begin_after(snapshot, durable.set_result)
        await durable
        logger().info("restored from a backup", group=group, index=snapshot.index, bytes=snapshot.size)
    directory.remove_restored()
    return True


def formed_unix_ms(members: Configuration) -> int | None:
    """Returns the median time of the members' first starts, or None if no times were recorded.

    The median is used because a minority of wrong clocks cannot skew it.
    """
    times = [unix_ms for member in members.members if (unix_ms := first_start_unix_ms(member.storage)) is not None]
    return median_high(times) if times else None


def start_index(backup_index: int, *, taken_unix_ms: int, formed_unix_ms: int) -> int:
    """Returns the index after which the log of a restored group starts."""
    by_clock = formed_unix_ms * ENTRIES_PER_MS_MAX
    # `reachable` exceeds `by_clock` only if the backed-up cluster had itself been restored while its clocks were ahead.
    reachable = backup_index + (formed_unix_ms - taken_unix_ms) * ENTRIES_PER_MS_MAX
    if formed_unix_ms > taken_unix_ms and max(by_clock, reachable) <= START_INDEX_MAX:
        return max(by_clock, reachable)
    logger().warning(
        "the clocks are inconsistent with the time of the backup: revisions and fencing tokens of an earlier restore may be reused",
        taken_unix_ms=taken_unix_ms,
        formed_unix_ms=formed_unix_ms,
    )
    return max(by_clock if by_clock <= START_INDEX_MAX else 0, backup_index + STEP)


def renumbered_state(
    backup: BackupReader, group: GroupHeader, index: int, on_loaded: Callable[[str, GroupMachine], None] = lambda group, machine: None
) -> Iterator[bytes]:
    """Reads the current group from the backup, and returns the group's encoded state for the new cluster. The new log starts after `index`.

    `on_loaded` is called with the loaded state machine before any data from the old cluster is reset. Raises `DamagedBackup` if the data is
    corrupt.
    """
    inner = make_machine(group.machine)
    machine = GroupMachine(renumbering(index) if (renumbering := hooks_of(inner).renumbering) else inner)
    rebuild(backup, group, machine)
    on_loaded(group.group, machine)
    machine.begin_anew(index)
    return machine.freeze()()


def rebuild(backup: BackupReader, group: GroupHeader, machine: GroupMachine) -> None:
    """Reads the current group from the backup into the state machine. Raises `DamagedBackup` if the data is corrupt."""
    state = backup.state()
    try:
        # `state` is wrapped, because a state machine that stops reading early closes the generator that it was given.
        for _ in machine.restore(piece for piece in state):
            pass
    except ValueError as problem:
        raise backup.damaged(f"the state of group {group.group} cannot be read: {problem}") from None
    for _ in state:
        pass


def _write_snapshots(directory: DataDirectory, members: Configuration) -> dict[str, Snapshot]:
    written: dict[str, Snapshot] = {}
    formed = formed_unix_ms(members)
    with closing(directory.files.open(directory.restored_path)) as file:
        backup = BackupReader(reader_of(file), directory.restored_path)
        for group in backup.groups():
            if formed is None:
                # An older release prepared these data directories. The files that it wrote already contain the final index, and some
                # members might still run that release.
                index, state = group.index, backup.state()
            else:
                index = start_index(group.index, taken_unix_ms=backup.header.taken_unix_ms, formed_unix_ms=formed)
                state = renumbered_state(backup, group, index)
            store = SnapshotStore(directory.snapshots_path(group.group), files=directory.files)
            with store.create(index, group.term, members) as writing:
                for part in state:
                    writing.write(part)
                written[group.group] = writing.finish()
    return written
