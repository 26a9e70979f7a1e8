"""A file system in memory, for the nodes of simulations and of applications' tests."""

import os
from collections.abc import Callable, Sequence
from errno import ENOENT

from quorate.cluster.storage.files import Buffer, File, Files, Stamp


def is_within(path: str, root: str) -> bool:
    return f"{path}/".startswith(f"{root}/")


class MemoryFile(File):
    """An open file in MemoryFiles. Every write is immediately durable."""

    __slots__ = ("_data",)

    def __init__(self, path: str, data: bytearray) -> None:
        self.path = path
        self._data = data

    def size(self) -> int:
        return len(self._data)

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self._data[offset : offset + size])

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        data = b"".join(pieces)
        self.allocate(offset)
        self._data[offset : offset + len(data)] = data

    write_synced = write

    def sync(self) -> None: ...

    def allocate(self, size: int) -> None:
        self._data.extend(bytes(max(0, size - len(self._data))))

    def truncate(self, size: int) -> None:
        del self._data[size:]
        self.allocate(size)

    def close(self) -> None: ...


class MemoryFiles(Files):
    """An in-memory file system."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}
        self._inodes: dict[str, int] = {}
        self._created_count = 0
        self._directories = {"/": None}

    def open(self, path: str) -> MemoryFile:
        if path not in self._files:
            raise FileNotFoundError(ENOENT, os.strerror(ENOENT), path)
        return MemoryFile(path, self._files[path])

    def create(self, path: str) -> MemoryFile:
        if path in self._files:
            raise FileExistsError(path)
        self._created_count += 1
        self._files[path], self._inodes[path] = bytearray(), self._created_count
        return self.open(path)

    def exists(self, path: str) -> bool:
        return path in self._files or path in self._directories

    def stamp(self, path: str) -> Stamp:
        size = self.open(path).size()
        return Stamp((0, self._inodes.get(path, 0)), size, 0)

    def list(self, directory: str) -> list[str]:
        return sorted(os.path.basename(path) for path in (*self._files, *self._directories) if os.path.dirname(path) == directory != path)

    def make_directory(self, path: str) -> None:
        self._directories[path] = None

    def rename(self, old: str, new: str) -> None:
        self._files[new], self._inodes[new] = self._files.pop(old), self._inodes.pop(old, 0)

    def remove(self, path: str) -> None:
        self.open(path)
        del self._files[path]
        self._inodes.pop(path, None)

    def move(self, old: str, new: str) -> None:
        def moved(path: str) -> str:
            return new + path.removeprefix(old) if is_within(path, old) else path

        self._files = {moved(path): data for path, data in self._files.items()}
        self._inodes = {moved(path): inode for path, inode in self._inodes.items()}
        self._directories = dict.fromkeys(map(moved, self._directories))

    def remove_tree(self, directory: str) -> None:
        self._files = {path: data for path, data in self._files.items() if not is_within(path, directory)}
        self._directories = {path: None for path in self._directories if not is_within(path, directory)}

    def sync_directory(self, directory: str) -> None: ...

    def sync_method(self, directory: str) -> str:
        return "none (in-memory files)"

    def claim(self, path: str) -> Callable[[], None]:
        # The simulated machine ensures that only one process at a time uses its disk.
        return lambda: None
