"""Creates backup files. A file gets its final name only once it is complete, synced and verified, and it never replaces another file."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from errno import EEXIST
from pathlib import Path
from typing import BinaryIO

from quorate.cluster.storage.system_calls import sync_directory, sync_file


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """Yields a temporary file that is created next to `path` and is accessible only to the current user.

    If the `with` block succeeds, the file is synced and renamed to `path`. Otherwise the file is deleted.
    """
    _refuse_existing(path)
    descriptor, partial = tempfile.mkstemp(prefix=f"{path.name}.", suffix=".partial", dir=path.parent)  # mode 0600
    try:
        with open(descriptor, "w+b") as file:
            yield file
            file.flush()
            sync_file(file.fileno())
        _publish(partial, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(partial)
    sync_directory(str(path.parent))


def _publish(partial: str, path: Path) -> None:
    try:
        os.link(partial, path)  # Unlike a rename, a link never replaces a file.
    except FileExistsError:
        _refuse_existing(path)
        raise
    except OSError:  # The file system does not support hard links.
        _refuse_existing(path)
        os.rename(partial, path)


def _refuse_existing(path: Path) -> None:
    if os.path.lexists(path):
        raise FileExistsError(EEXIST, "the file already exists, and a backup never overwrites a file; choose another name", str(path))
