"""The first start of a node that was restored from a backup: its logs begin after snapshots of what the backup held.

The rule: the members are known by then, and durably; the node takes part in nothing before all groups are done. After a crash on the way
all of it is done again.
"""

import asyncio

from quorate.cluster.runtime.logs import logger
from quorate.cluster.storage.backups import BackupReader
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.journal import Journal
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.protocols.core import Configuration, Snapshot

AFTER = "+"
"""In a storage id, behind the name of the backup: what follows is the index that `quorate restore --after` took its groups to."""


async def install_restored(directory: DataDirectory, journal: Journal, members: Configuration) -> bool:
    """Whether there was anything to restore."""
    if not directory.files.exists(directory.restored_path):
        return False
    for group, snapshot in (await asyncio.to_thread(_write_snapshots, directory, members)).items():
        durable = asyncio.get_running_loop().create_future()
        journal.group(group).begin_after(snapshot, durable.set_result)
        await durable
        logger().info("restored from a backup", group=group, index=snapshot.index, bytes=snapshot.size)
    directory.forget_restored()
    return True


def _write_snapshots(directory: DataDirectory, members: Configuration) -> dict[str, Snapshot]:
    written: dict[str, Snapshot] = {}
    with open(directory.restored_path, "rb") as file:
        backup = BackupReader(file.read, directory.restored_path)
        for group in backup.groups():
            store = SnapshotStore(directory.snapshots_path(group.group), files=directory.files)
            with store.create(group.index, group.term, members) as writing:
                for part in backup.state():
                    writing.write(part)
                written[group.group] = writing.finish()
    return written
