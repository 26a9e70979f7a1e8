"""An embedded node can be copied or backed up while it runs, and restored or recovered without a configuration."""

import asyncio
import shutil
from contextlib import suppress
from io import BytesIO
from pathlib import Path

import pytest

from quorate import embedded
from quorate.clock import unix_ms
from quorate.cluster.backup.copies import Source
from quorate.cluster.backup.rescue import rescue, take_from_single
from quorate.cluster.backup.restoring import restore_as_source
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.storage.errors import DamagedLog, DirectoryInUse
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.storage.high_water import HighWaterFile
from tests.support.cluster.node.single_node import alone, running
from tests.support.waiting import until


async def keys_in(data: Path) -> list[bytes]:
    async with embedded(data) as client:
        return [item.key for item in (await client.range()).items]


def copy_if_present(source: str, target: str) -> None:
    """Skips a file that the running node has renamed since the directory was listed, as tar and rsync do."""
    with suppress(FileNotFoundError):
        shutil.copy2(source, target)


def contents(folder: Path) -> dict[Path, tuple[bytes, int]]:
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*") if path.is_file()}


async def test_a_copy_whose_log_was_read_first_is_refused_and_recovers_with_higher_revisions(tmp_path: Path) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    async with embedded(live) as client:
        await client.put("before", "1")
        shutil.copytree(live / "wal", copy / "wal", copy_function=copy_if_present)
        later = await client.put("later", "1")
        end = client._node.opened.journal.sequence
        await until(lambda: any(mark.sequence >= end for mark in HighWaterFile(RealFiles(), f"{live}/high-water").marks.values()), "saved")
        shutil.copytree(live, copy, ignore=shutil.ignore_patterns("wal"), copy_function=copy_if_present, dirs_exist_ok=True)

    with pytest.raises(DamagedLog, match="quorate recover"):
        await keys_in(copy)
    backup = BytesIO()
    assert rescue([Source(str(copy))], backup.write, None, taken_unix_ms=unix_ms()).losses
    restore_as_source(BytesIO(backup.getvalue()).read, "backup", tmp_path / "recovered")
    async with embedded(tmp_path / "recovered") as client:
        assert later.revision < (await client.put("new", "1")).revision
    assert [b"before", b"new"] == await keys_in(tmp_path / "recovered")


async def test_a_running_node_is_backed_up_and_a_leftover_backup_is_not_installed_again(tmp_path: Path) -> None:
    source, new = Source(str(tmp_path / "live")), tmp_path / "new"
    async with embedded(source.path) as client:
        await client.put("before", "1")
        backup, found = take_from_single(source, None, taken_unix_ms=unix_ms())
        later = await client.put("later", "1")
        with pytest.raises(DirectoryInUse):
            rescue([source], len, None, taken_unix_ms=0)
    restore_as_source(BytesIO(backup).read, "backup", new)
    leftover = (new / "restored.backup").read_bytes()
    async with embedded(new) as client:
        assert later.revision < (await client.put("new", "1")).revision
    (new / "restored.backup").write_bytes(leftover)

    assert ([], [b"before", b"new"]) == (found.losses, await keys_in(new))


async def test_a_restored_node_that_is_configured_to_join_names_the_setting(tmp_path: Path) -> None:
    async with running(config := alone(tmp_path)):
        backup, _ = take_from_single(Source(str(config.data)), None, taken_unix_ms=unix_ms())
    shutil.rmtree(config.data)
    restore_as_source(BytesIO(backup).read, "backup", config.data)
    node = Node(alone(tmp_path, join=True), Environment(on_hosting=lambda: None))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())
        await until(lambda: "join = true: remove that setting" in node.waiting_reason)
        node.stop()

    async with running(alone(tmp_path)) as restored:
        assert restored.node.replica("default").applier.index > 1 << 40


async def test_a_directory_without_its_identity_is_rescued_and_stays_unchanged(tmp_path: Path) -> None:
    async with embedded(old := tmp_path / "old") as client:
        await client.put("key", "1")
    (old / "identity.json").unlink()
    before, backup = contents(old), BytesIO()
    rescue([Source(str(old))], backup.write, None, taken_unix_ms=unix_ms())
    restore_as_source(BytesIO(backup.getvalue()).read, "backup", tmp_path / "new")

    assert (before, [b"key"]) == (contents(old), await keys_in(tmp_path / "new"))


@pytest.mark.full
async def test_backups_of_a_node_that_keeps_replacing_its_files_have_every_acknowledged_write(tmp_path: Path) -> None:
    async with embedded(tmp_path, timeout=60) as client:
        revision = 0
        while revision < 2000:
            acknowledged = (await client.put("key", "1")).revision
            taking = asyncio.create_task(asyncio.to_thread(take_from_single, Source(str(tmp_path)), None, taken_unix_ms=0))
            while not taking.done():
                revision = (await client.put("key", bytes(20_000))).revision
            assert acknowledged <= taking.result()[1].contents.revisions["default"]
