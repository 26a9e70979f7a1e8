"""Storage handles the refusals, the missing calls and the case-insensitive file names of macOS."""

import errno
import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorate.cluster.storage import system_calls
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import WrongDirectory


@pytest.fixture
def fd(tmp_path: Path) -> Iterator[int]:
    with (tmp_path / "file").open("w+b") as file:
        yield file.fileno()


def fail_full_sync(monkeypatch: pytest.MonkeyPatch, number: int) -> list[int]:
    """Makes F_FULLFSYNC fail with this error number, and returns the list to which the calls of fsync are added."""

    def fail(fd: int, command: int) -> None:
        raise OSError(number, os.strerror(number))

    synced: list[int] = []
    monkeypatch.setattr(system_calls, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(system_calls, "fcntl", SimpleNamespace(fcntl=fail, F_FULLFSYNC=51), raising=False)
    monkeypatch.setattr(os, "fsync", synced.append)
    return synced


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.EINVAL, errno.ENOTTY])
def test_a_file_system_without_full_sync_gets_fsync(monkeypatch: pytest.MonkeyPatch, fd: int, number: int) -> None:
    synced = fail_full_sync(monkeypatch, number)

    system_calls.sync_data(fd)

    assert [fd] == synced


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_a_failed_full_sync_is_not_hidden_by_a_second_sync(monkeypatch: pytest.MonkeyPatch, fd: int, number: int) -> None:
    fail_full_sync(monkeypatch, number)

    with pytest.raises(OSError, match=os.strerror(number)):
        system_calls.sync_data(fd)


def test_without_posix_fallocate_a_file_grows_and_never_shrinks(monkeypatch: pytest.MonkeyPatch, fd: int) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    os.write(fd, b"log")

    system_calls.allocate(fd, 8)
    system_calls.allocate(fd, 2)

    assert b"log\0\0\0\0\0" == os.pread(fd, 100, 0)


@pytest.mark.parametrize(("number", "size"), [(errno.EOPNOTSUPP, 8), (errno.EINVAL, 8), (errno.ENOSYS, 8), (errno.ENOSPC, 0)])
def test_a_file_grows_where_fallocate_is_unsupported_but_not_on_a_full_disk(monkeypatch, fd: int, number: int, size: int) -> None:
    def fail(*_: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "posix_fallocate", fail)
    with nullcontext() if size else pytest.raises(OSError, match="No space"):
        system_calls.allocate(fd, 8)

    assert size == os.fstat(fd).st_size


def test_groups_that_differ_only_in_case_are_refused_only_where_they_would_share_a_directory(tmp_path: Path) -> None:
    with DataDirectory.open(tmp_path, cluster="test", node="n1", engine="raft") as directory:
        assert directory.snapshots_path("orders") != directory.snapshots_path("Orders")

        (tmp_path / "SNAPSHOTS").symlink_to("snapshots")
        directory.snapshots_path("orders")
        with pytest.raises(WrongDirectory, match=r"ignores case.*'orders' and 'Orders'"):
            directory.snapshots_path("Orders")


def test_a_directory_that_the_finder_has_shown_is_still_empty(tmp_path: Path) -> None:
    (tmp_path / ".DS_Store").touch()

    DataDirectory.prepare(tmp_path).close()
