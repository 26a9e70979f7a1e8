"""Restores a backup by preparing an empty data directory on each member of a new cluster.

These rules keep the new cluster from being mistaken for the old one:

- The new cluster's disks get new storage ids, which gives the cluster a new cluster id. Nodes with different cluster ids reject each other,
  even if the cluster names match. The new id names the old one, so that running clients can follow (client/affiliation.py).
- The new cluster's log indexes start above those of every earlier cluster. The same therefore holds for its revisions, lease ids and
  fencing tokens. The members agree on the starting index when they first start (node/restored.py). Watches of earlier revisions fail with
  `Compacted`, and client sessions are dropped.
- Each storage id identifies the backup that the node was restored from. The cluster bootstraps only if all nodes were restored from the
  same backup (peers/bootstrap.py).
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from zlib import crc32

from quorate.cluster.backup.contents import BackupContents
from quorate.cluster.config.settings import UNSAFE, ConfigError, NodeConfig
from quorate.cluster.founding import ORIGIN_SEPARATOR, origin_of
from quorate.cluster.node.restored import renumbered_state
from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.storage.backups import BackupHeader, BackupReader, BackupWriter, GroupHeader
from quorate.cluster.storage.directory import DataDirectory, Identity
from quorate.cluster.storage.files import Files

Check = Callable[[BackupContents], None]
"""A function that can refuse a backup by raising an error. It is called while the data directory is still empty."""


@dataclass(frozen=True, slots=True)
class RestoredBackup:
    """The backup that a data directory was prepared from."""

    header: BackupHeader
    contents: BackupContents


def restore(
    read: Callable[[int], bytes],
    name: str,
    config: NodeConfig,
    *,
    with_users: bool = True,
    check: Check = lambda contents: None,
    files: Files | None = None,
    rng: Random | None = None,
) -> RestoredBackup:
    """Prepares this node's data directory, which must be empty. The restore completes when all nodes start for the first time."""
    backup = BackupReader(read, name)
    if config.join:
        raise ConfigError(
            "cannot restore a backup with join = true, because a restore creates a new cluster; remove the setting and list the same "
            "`members` on every node, or start this node empty and add it afterwards"
        )
    return _prepare(
        backup,
        config.data,
        Identity(config.cluster, config.engine, config.node),
        config,
        files,
        with_users=with_users,
        check=check,
        rng=rng,
    )


def restore_as_source(
    read: Callable[[int], bytes], name: str, data: Path, *, with_users: bool = True, check: Check = lambda contents: None
) -> RestoredBackup:
    """Works like `restore` without a configuration. The directory gets the names and the engine of the node that was backed up."""
    backup = BackupReader(read, name)
    header = backup.header
    if "," in header.node:
        raise ConfigError(f"{name} was merged from the nodes {header.node}; specify this node's configuration with --config")
    return _prepare(backup, data, Identity(header.cluster, header.engine, header.node), None, None, with_users=with_users, check=check)


def _prepare(
    backup: BackupReader,
    data: Path,
    identity: Identity,
    config: NodeConfig | None,
    files: Files | None,
    *,
    with_users: bool,
    check: Check,
    rng: Random | None = None,
) -> RestoredBackup:
    if identity.engine in UNSAFE:
        raise ConfigError(f"cannot restore a backup with engine = {identity.engine!r}; choose another engine. {UNSAFE[identity.engine]}")
    contents = BackupContents()
    with DataDirectory.prepare(data, files, rng) as directory:
        partial = f"{directory.restored_path}.partial"
        try:
            with closing(directory.files.create(partial)) as file:
                restored = BackupWriter(lambda part: file.write((part,), file.size()), backup.header)
                origin = _copy_groups(backup, config, restored, contents, with_users=with_users)
                file.sync()
            check(contents)
            if backup.header.cluster_id:
                origin += ORIGIN_SEPARATOR + origin_of(backup.header.cluster_id)
            directory.record_restored(partial, origin, **identity._asdict())
        finally:
            if directory.files.exists(partial):
                directory.files.remove(partial)
    return RestoredBackup(backup.header, contents)


def _copy_groups(
    backup: BackupReader, config: NodeConfig | None, restored: BackupWriter, contents: BackupContents, *, with_users: bool
) -> str:
    """Writes every group of the new cluster to the output backup (`restored`), and returns a fingerprint of the resulting state.

    Nodes that are restored with the same state compute the same fingerprint.
    """
    missing = _configured_groups(config) if config else set()
    for group in backup.groups():
        if config:
            _check_configured(group, config)
        missing.discard(group.group)
        # The state is renumbered again when the node first starts. Doing it here as well detects an unreadable state while the directory is
        # still empty.
        state = renumbered_state(backup, group, group.index, contents.add)
        if with_users or group.group != ACCESS_GROUP:
            # The new log must also start above the revision, which exceeds the index if writes were batched.
            restored.write_group(replace(group, term=0, index=max(group.index, contents.revisions.get(group.group, 0))), state)
    # A group that was added after the backup was taken may have issued revisions in the old cluster, so it must not start at index 0.
    added = [GroupHeader(name, config.for_group(name).machine, 0, 0) for name in sorted(missing)] if config else []
    for group in added:
        restored.write_group(group, GroupMachine(make_machine(group.machine)).freeze()())
    restored.finish()
    machines = " ".join(f"{group.group}={group.machine}" for group in added)
    dropped = f" -{ACCESS_GROUP}" if ACCESS_GROUP in contents.groups and not with_users else ""
    return f"{backup.fingerprint}.{crc32((machines + dropped).encode()):x}"


def _configured_groups(config: NodeConfig) -> set[str]:
    return {name for name in config.groups if not name.startswith(OWN_GROUP)}


def _check_configured(group: GroupHeader, config: NodeConfig) -> None:
    if group.group.startswith(OWN_GROUP):
        return
    if group.group != DEFAULT_GROUP and group.group not in config.groups:
        raise ConfigError(
            f"the backup contains group {group.group!r}, which is not listed under `groups` in the configuration; add it there"
        )
    known = config.for_group(group.group).machine
    if known != group.machine:
        raise ConfigError(
            f"group {group.group!r} uses state machine {group.machine!r} in the backup, but {known!r} in the configuration; correct "
            "the group's `machine` setting"
        )
