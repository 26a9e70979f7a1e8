"""`quorate up --from`: creates a local cluster from the data directory of an embedded node, or from a backup.

Invariant: a directory is retired before the new cluster starts. Both have the same coordinator ID, so each would otherwise roll back the
transactions of the other.
"""

from collections.abc import Callable
from contextlib import ExitStack
from io import BytesIO
from pathlib import Path

from quorate.cli.cluster.restore import check_users, warn_of_restored
from quorate.cli.exits import UsageError
from quorate.clock import unix_ms
from quorate.cluster.backup.copies import Source
from quorate.cluster.backup.rescue import take_from_single
from quorate.cluster.backup.restoring import restore
from quorate.cluster.backup.verification import verify
from quorate.cluster.config.loading import load
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import Directory, node_settings
from quorate.cluster.node.services import settings_of_services
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.storage.directory import EMBEDDED, DataDirectory
from quorate.cluster.storage.errors import DirectoryInUse
from quorate.cluster.storage.files import RealFiles
from quorate.inputs.files import exists


def create_from(source: Path, path: Path, create: Callable[[], LocalCluster], *, users: bool | None) -> LocalCluster:
    """Calls `create` to make a stopped cluster in `path`, and restores the source on each of its nodes."""
    if exists(Directory(path).record_path):
        raise UsageError(
            f"--from creates a new cluster, but {path} already has one; omit --from to resume it, choose another directory with --data, "
            "or delete it and its data with `quorate down --wipe`"
        )
    if path.resolve().is_relative_to(source.resolve()) or any(path.glob("n*/data")):
        raise UsageError(f"--from needs a new directory for the cluster, outside {source}; specify one with --data")
    with ExitStack() as stack:
        directory = stack.enter_context(_open_embedded(source)) if source.is_dir() else None
        backup = take_from_single(Source(str(source)), None, taken_unix_ms=unix_ms())[0] if directory else source.read_bytes()
        verified = verify(BytesIO(backup).read, str(source))
        if directory is None:  # A directory that is moved has the current users.
            check_users(verified.contents, users)
        groups = [group.header for group in verified.groups]
        cluster = create()
        try:
            for group in groups:
                if group.group != DEFAULT_GROUP and not group.group.startswith(OWN_GROUP):
                    cluster.configure_all({"groups": {group.group: {"machine": group.machine}}})
            for name in cluster.names:
                config = load(None, node_settings(cluster.record, name, cluster.data_path(name)), settings_of_services())
                contents = restore(BytesIO(backup).read, str(source), config, with_users=users is not False).contents
            warn_of_restored(config, contents, has_users=ACCESS_GROUP in contents.groups and users is not False)
            if directory:
                directory.forbid(
                    f"its data has moved to the cluster in {path}. Connect to the endpoints that `quorate up --data {path}` prints. To "
                    "return to the old data instead, stop using that cluster and delete quarantine.json in this directory"
                )
        except BaseException:
            cluster.destroy()
            raise
    return cluster


def _open_embedded(source: Path) -> DataDirectory:
    try:
        directory, identity = DataDirectory.examine(source, RealFiles())
    except DirectoryInUse as error:
        raise DirectoryInUse(f"{source} is in use by process {error.details['pid']!s}; stop that program first") from None
    if identity != EMBEDDED:
        directory.close()
        raise UsageError(f"{source} does not belong to an embedded node; run `quorate backup FILE --data {source}`, and specify that file")
    return directory
