"""Keeps a node's files private to its user. They contain all values, the hashes of passwords and the keys that sign tokens."""

import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from quorate.platforms import is_own_file

FILE_MODE, DIRECTORY_MODE = 0o600, 0o700
SHARED = stat.S_IRWXG | stat.S_IRWXO
SYSTEM_ENTRIES = ("lost+found", ".DS_Store")
"""The names that a system adds to a directory by itself. The Finder of macOS creates .DS_Store."""


def make_private(directory: Path, names: Collection[str]) -> None:
    """Leaves only the owner's permissions on the entries `names` and all that they contain. Links inside are not followed.

    The directory itself is included unless it has other entries, which other users may depend on.
    """
    entries = [entry for entry in directory.iterdir() if entry.name not in SYSTEM_ENTRIES]
    own = [entry for entry in entries if entry.name in names]
    if own == entries:
        _keep_to_owner(directory.resolve())
    for entry in own:
        _keep_to_owner(entry)
        for folder, folders, files in () if entry.is_symlink() else entry.walk():
            for name in (*folders, *files):
                _keep_to_owner(folder / name)


def _keep_to_owner(path: Path) -> None:
    # The root of a volume may belong to another user, as with Kubernetes' fsGroup, and some file systems have no permissions.
    with suppress(OSError):
        mode = path.lstat().st_mode
        if mode & SHARED and not stat.S_ISLNK(mode) and is_own_file(path):
            path.chmod(stat.S_IMODE(mode) & ~SHARED)
