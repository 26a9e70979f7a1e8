"""A node inside a program: it keeps what it acknowledged, whatever ends the program, and leaves the rest of the process alone."""

import asyncio
import gc
import logging
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest
import uvloop

from quorate import embedded
from quorate.cluster.backup.disk import take_from_disk
from quorate.cluster.node.services import groups_of_services
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.cluster.storage.errors import DamagedLog, DirectoryInUse
from quorate.errors import Uncertain
from quorate.services import ANY_USER, Method
from tests.support.forks import in_child
from tests.support.waiting import until


async def read(data: Path, key: str) -> str | None:
    async with embedded(data) as client:
        item = await client.get(key)
        return item and item.text


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_data_survives_a_restart(run: Callable[[Coroutine[object, object, object]], object], tmp_path: Path) -> None:
    async def write() -> None:
        async with embedded(tmp_path / "data") as client:
            await asyncio.gather(*(client.put(f"k{number}", str(number)) for number in range(100)))

    run(write())

    assert "99" == run(read(tmp_path / "data", "k99"))


async def test_a_second_node_in_the_same_process_is_refused_until_the_first_is_closed(tmp_path: Path) -> None:
    async with embedded(tmp_path / "data") as client:
        await client.put("k", "first")
        with pytest.raises(DirectoryInUse):
            await embedded(tmp_path / "data")

    assert "first" == await read(tmp_path / "data", "k")


async def test_a_cancelled_user_leaves_a_directory_that_opens_at_once(tmp_path: Path) -> None:
    written = asyncio.Event()

    async def use() -> None:
        async with embedded(tmp_path / "data") as client:
            await client.put("k", "kept")
            written.set()
            await asyncio.Event().wait()

    using = asyncio.create_task(use())
    await written.wait()
    using.cancel()
    with pytest.raises(asyncio.CancelledError):
        await using

    assert "kept" == await read(tmp_path / "data", "k")


async def test_a_cancelled_start_leaves_nothing_behind(tmp_path: Path) -> None:
    before = asyncio.all_tasks()
    for rounds in range(8):
        starting = asyncio.ensure_future(embedded(tmp_path / "data").__aenter__())
        for _ in range(rounds):
            await asyncio.sleep(0)
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)

        assert before == asyncio.all_tasks()
    assert None is await read(tmp_path / "data", "k")


async def test_after_fork_the_child_is_refused_and_the_parent_continues(tmp_path: Path) -> None:
    async with embedded(tmp_path / "data") as client:
        await client.put("k", "of the parent")

        async def ask() -> object:
            try:
                return await client.get("k")
            finally:
                await client.close()

        reported = in_child(lambda: asyncio.run(ask()))
        own = in_child(lambda: asyncio.run(read(tmp_path / "other", "k")))
        item = await client.get("k")

    assert isinstance(reported, list)
    assert "run in the parent process" in reported[1]
    assert None is own
    assert item is not None
    assert "of the parent" == item.text


@pytest.mark.parametrize("has_child_run", [True, False])
async def test_a_surviving_child_does_not_keep_the_directory_locked(tmp_path: Path, has_child_run: bool, monkeypatch) -> None:
    if not has_child_run:
        monkeypatch.setattr("quorate.cluster.node.node.Node.leave_to_parent", lambda self: None)
    reading, writing = os.pipe()
    async with embedded(tmp_path / "data"):
        child = os.fork()
        if not child:
            os.close(writing)
            os.read(reading, 1)  # until the parent closes the pipe
            os._exit(0)
    try:
        assert None is await read(tmp_path / "data", "k")
    finally:
        os.close(writing)
        os.close(reading)
        await asyncio.to_thread(os.waitpid, child, 0)


def settings_of_process() -> list[object]:
    numbers = [number for number in signal.Signals if number not in (signal.SIGKILL, signal.SIGSTOP)]
    return [
        [signal.getsignal(number) for number in numbers],
        signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        gc.get_threshold(),
        sys.getswitchinterval(),
        resource.getrlimit(resource.RLIMIT_NOFILE),
        type(asyncio.get_event_loop_policy()),
        logging.getLogger().handlers[:],
        logging.getLogger("quorate").level,
    ]


def internet_sockets() -> list[str]:
    found = []
    for name in os.listdir("/proc/self/fd"):
        try:
            if (inode := os.readlink(f"/proc/self/fd/{name}")).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as copy:
                    if copy.family != socket.AF_UNIX:
                        found.append(f"{inode} at {copy.getsockname()}")
        except OSError:
            pass  # the folder's own file, which is closed by now
    return found


async def test_an_embedded_node_opens_no_port_and_changes_no_setting_of_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_ENGINE", "zab")
    settings, sockets, frozen_count = settings_of_process(), internet_sockets(), gc.get_freeze_count()
    async with embedded(tmp_path / "data") as client:
        status = await client.status()

        assert "raft" == status.engine
        assert settings == settings_of_process()
        assert gc.get_freeze_count() <= frozen_count  # Objects that the test run has frozen can still be freed.
        assert set(internet_sockets()) <= set(sockets)  # The garbage collector may close those of earlier tests.


async def test_an_embedded_node_hosts_and_leads_the_groups_of_installed_services(tmp_path: Path) -> None:
    """At the first start the groups are created when the default group has its leader."""
    wanted = dict.fromkeys(["default", *groups_of_services().keys() - {"_access"}], "leader")

    async def leads_all() -> bool:
        return wanted == {name: group.role for name, group in (await client.status()).groups.items()}

    async with embedded(tmp_path / "data") as client:
        await until(leads_all)


async def test_a_closed_embedded_node_refuses_calls(tmp_path: Path) -> None:
    async with embedded(tmp_path / "data") as client:
        pass

    with pytest.raises(Exception, match="its embedded node has stopped"):
        await client.put("k", "late")


async def test_an_embedded_node_logs_through_the_applications_logging(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "quorate")
    async with embedded(tmp_path / "data"):
        pass

    assert {"quorate"} == {record.name for record in caplog.records if "log opened" in record.getMessage()}


async def test_a_failed_handler_is_logged_through_the_applications_logging(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    async with embedded(tmp_path) as client:
        client._node.ports.methods["broken"] = Method(lambda connection, id: 1 / 0, (), ANY_USER)
        with pytest.raises(Uncertain, match="ZeroDivisionError"):
            await client.call("broken")

    assert ["quorate"] == [record.name for record in caplog.records if "a request handler failed" in record.getMessage()]
    assert "" == capsys.readouterr().out


async def test_a_tilde_is_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    await read(Path("~/data"), "x")

    assert ["home"] == os.listdir()


@pytest.mark.parametrize("version", [2, 3])
async def test_a_directory_of_an_earlier_release_is_upgraded_before_the_program_uses_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    async def nothing(*_: object) -> None: ...

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("quorate.cluster.peers.bootstrap.commands_version_of", lambda protocol: version)
        earlier_release.setattr("quorate.cluster.embedded.EmbeddedClient._finish_upgrade", nothing)
        async with embedded(tmp_path) as client:
            await client.put("x", "1")
            await client.group("_topics").members()
            assert not (await client.status()).upgrade_finished

    async with embedded(tmp_path) as client:
        assert {COMMANDS_VERSION} == {replica.applier.machine.version for replica in client._node.replicas}
        assert (await client.status()).upgrade_finished
        assert "1" == (await client.get("x")).text


async def test_a_shortened_log_is_refused_and_its_backup_is_reported_as_incomplete(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client:
        await client.put("the last key", "1")
    (tmp_path / "clean.json").unlink()
    assert not take_from_disk(tmp_path, len, None, taken_unix_ms=0).is_incomplete
    [segment] = (tmp_path / "wal").glob("segment-*")
    data = segment.read_bytes()
    segment.write_bytes(data[: data.index(b"the last key")].ljust(len(data), b"\0"))

    with pytest.raises(DamagedLog, match="had reached batch"):
        await embedded(tmp_path).start()
    assert take_from_disk(tmp_path, len, None, taken_unix_ms=0).is_incomplete
