"""What `cp`, `rsync` and `grep` do, on the disks of simulated machines."""

import os.path
import re
from contextlib import closing

from quorate.cluster.storage.files import read_file
from quorate.cluster.storage.memory_files import MemoryFiles

DATA = "/data"
LOG = f"{DATA}/wal"
_VALUE = re.compile(rb"<write (\d+)>")


def value_of(write: int) -> bytes:
    """Returns the value of a numbered write, which can be found in a file without knowing the file's format."""
    return b"<write %d>" % write


def contents(files: MemoryFiles, directory: str = DATA) -> dict[str, bytes]:
    """Returns the contents of all files below a directory, by path."""
    found: dict[str, bytes] = {}
    for name in files.list(directory):
        path = f"{directory}/{name}"
        try:
            found[path] = read_file(files, path)
        except FileNotFoundError:
            found |= contents(files, path)
    return found


def writes_in(files: MemoryFiles) -> set[int]:
    """Returns the numbers of the writes whose values are anywhere on a disk."""
    writes = set()
    for data in contents(files).values():
        offset = -1
        while (offset := data.find(b"<", offset + 1)) >= 0:  # This skips the zeros of a log much faster than a pattern does.
            if found := _VALUE.match(data, offset):
                writes.add(int(found[1]))
    return writes


def disk_with(copied: dict[str, bytes]) -> MemoryFiles:
    """Returns a new disk with the given contents."""
    files = MemoryFiles()
    for path, data in copied.items():
        directory = path
        while (directory := os.path.dirname(directory)) != "/":
            files.make_directory(directory)
        with closing(files.create(path)) as file:
            file.write((data,), 0)
    return files
