"""The file of a backup: it gets its name once it is whole, synced and verified, and takes no other file's name."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from errno import EEXIST
from pathlib import Path
from typing import BinaryIO

from quorate.cluster.storage.files import RealFiles


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """A file beside `path`, for this user alone. Where the block ends without an error it is durable as `path`; else it is gone."""
    _refuse_existing(path)
    descriptor, partial = tempfile.mkstemp(prefix=f"{path.name}.", suffix=".partial", dir=path.parent)  # mode 0600
    try:
        with open(descriptor, "w+b") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        _name(partial, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(partial)
    RealFiles().sync_directory(str(path.parent))


def _name(partial: str, path: Path) -> None:
    try:
        os.link(partial, path)  # unlike a rename it replaces nothing
    except FileExistsError:
        _refuse_existing(path)
        raise
    except OSError:  # a file system without links
        _refuse_existing(path)
        os.rename(partial, path)


def _refuse_existing(path: Path) -> None:
    if os.path.lexists(path):
        raise FileExistsError(EEXIST, "it exists already, and a backup replaces no file; choose another name", str(path))
