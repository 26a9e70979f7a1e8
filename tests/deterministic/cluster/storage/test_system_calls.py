"""The real file layer asks the kernel to make data durable.

Crash tests cannot show this: they run on the fault layer, and a killed process leaves the page cache intact.
"""

import errno
import os

import pytest

from quorate.cluster.storage import files
from quorate.cluster.storage.files import RealFiles


class Kernel:
    """Passes system calls on, and tracks the inodes that have changes which a power cut could lose."""

    def __init__(self, monkeypatch):
        self.unsynced = set()
        self.has_dsync = True
        self.bytes_per_write_max = 1 << 20
        self._pwritev = os.pwritev
        monkeypatch.setattr(os, "RWF_DSYNC", 2, raising=False)  # A Python that was built for an old glibc lacks the flag.
        monkeypatch.setattr(os, "pwritev", self._write)
        monkeypatch.setattr(os, "fdatasync", self._sync)
        monkeypatch.setattr(os, "fsync", self._sync)

    def _write(self, fd, pieces, offset, flags):
        if not flags & os.RWF_DSYNC:
            self.unsynced.add(os.fstat(fd).st_ino)
        elif not self.has_dsync:
            raise OSError(errno.EOPNOTSUPP, "RWF_DSYNC is not supported")
        return self._pwritev(fd, [b"".join(pieces)[: self.bytes_per_write_max]], offset)

    def _sync(self, fd):
        self.unsynced.discard(os.fstat(fd).st_ino)


@pytest.fixture
def kernel(monkeypatch):
    return Kernel(monkeypatch)


@pytest.fixture
def file(tmp_path):
    file = RealFiles().create(str(tmp_path / "log"))
    yield file
    file.close()


def test_sync_makes_earlier_writes_durable(kernel, file):
    file.write([b"entry"], 0)
    assert kernel.unsynced

    file.sync()

    assert not kernel.unsynced


@pytest.mark.parametrize("bytes_per_write_max", [3, 100], ids=["short writes", "one write"])
@pytest.mark.parametrize(
    ("is_obeyed", "has_dsync"), [(True, True), (True, False), (False, True)], ids=["RWF_DSYNC", "old kernel", "other file system"]
)
def test_a_synced_write_is_durable_when_it_returns(kernel, file, monkeypatch, is_obeyed, has_dsync, bytes_per_write_max):
    monkeypatch.setattr(files, "_supports_dsync", lambda file_system: is_obeyed)
    kernel.has_dsync, kernel.bytes_per_write_max = has_dsync, bytes_per_write_max

    file.write_synced([b"header", b"entry"], 0)

    assert b"headerentry" == file.read(0, 100)
    assert not kernel.unsynced


def test_syncing_a_directory_makes_its_entries_durable(kernel, tmp_path):
    kernel.unsynced.add(tmp_path.stat().st_ino)

    RealFiles().sync_directory(str(tmp_path))

    assert not kernel.unsynced
