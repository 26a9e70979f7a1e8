"""One whole node in this process, the only member of its cluster: what it answers at its ports, whatever happens to it."""

import asyncio
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from errno import EIO
from pathlib import Path

import pytest

from quorate import ChangeRefused, Client, Unavailable, Uncertain, connect
from quorate.cluster.kv_api.commands import encode, put
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.wire.tcp import split_address
from quorate.testkit.node_faults.faulty_files import Faults
from tests.support.cluster.node.single_node import alone, running
from tests.support.waiting import PATIENCE_S, doubling, until


@pytest.mark.full
async def test_health_and_readiness_fail_with_the_log_and_say_why(tmp_path: Path) -> None:
    async with running(alone(tmp_path, faults={"files": True})) as n1:
        assert (200, {"alive": True}) == await n1.get("/health")
        assert (200, {"ready": True, "detail": ""}) == await n1.get("/ready")

        assert n1.node.faulty_files is not None
        n1.node.faulty_files.faults = Faults(fail_sync=EIO)
        with pytest.raises(Uncertain):
            await n1.node.replica("default").propose(encode(put(b"lost", b"perhaps")), timeout=PATIENCE_S)
        health, ready = await n1.get("/health"), await n1.get("/ready")
        n1.node.faulty_files.faults = Faults()

    assert (503, False) == (health[0], health[1]["alive"]) and "Input/output error" in str(health[1]["detail"])
    assert (503, False) == (ready[0], ready[1]["ready"]) and "Input/output error" in str(ready[1]["detail"])


async def test_a_group_that_stopped_alone_is_named_and_makes_the_node_unready_but_not_unhealthy(tmp_path: Path) -> None:
    async with running(alone(tmp_path, groups=["orders"])) as n1:
        n1.node.replica("orders").fail(ValueError("broken machine"))
        health, ready = await n1.get("/health"), await n1.get("/ready")

    assert (200, {"alive": True, "detail": "orders: stopped: ValueError: broken machine"}) == health
    assert (503, {"ready": False, "detail": "orders: stopped: ValueError: broken machine"}) == ready


async def test_service_tasks_stop_with_the_node_and_their_errors_do_not_stop_it(tmp_path: Path) -> None:
    async def fail() -> None:
        raise ValueError("a mistake")

    async def last() -> None:
        await asyncio.Event().wait()

    async with running(alone(tmp_path)) as n1:
        failing, lasting = n1.node.start(fail()), n1.node.start(last())
        await asyncio.wait([failing])
        assert (True, "") == n1.node.ready()

    assert lasting.cancelled()


async def test_a_node_that_stops_is_not_ready(tmp_path: Path) -> None:
    async with running(alone(tmp_path)) as n1:
        n1.node.stop()

        assert (False, "stopping") == n1.node.ready()


async def test_a_start_that_finds_its_port_taken_leaves_the_log_marked_as_clean(tmp_path: Path) -> None:
    config = alone(tmp_path)
    async with running(config):
        pass
    with socket.create_server(split_address(config.peer.listen)), pytest.raises(ExceptionGroup) as failed:
        await Node(config, Environment(on_hosting=lambda: None)).run()

    assert "peer.listen" in str(failed.value.exceptions[0])
    assert (tmp_path / "data" / "clean.json").exists()


STALLED = """
import sys, time
from pathlib import Path
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.process.main import run
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from quorate.cluster.storage.files import RealFiles
from tests.support.cluster.node.single_node import alone

def stalled(seconds):
    print("stalled", flush=True)
    time.sleep(3600)

files = FaultyFiles(RealFiles(), Faults(stall=True), sleep=stalled)
sys.exit(run(alone(Path(sys.argv[1])), Environment(files=files), stop_within_s=0.1))
"""


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_whose_disk_has_stalled_exits_on_a_signal(tmp_path: Path, number: signal.Signals) -> None:
    """The start waits for its first sync in the event loop's thread, so the loop cannot take the signal."""
    command = [sys.executable, "-c", STALLED, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None and node.stderr is not None
        assert "stalled\n" == node.stdout.readline()
        node.send_signal(number)
        reported = node.stderr.read()

    assert 1 == node.returncode
    assert "the disk may be unresponsive" in reported


HOLDER = r"""
import resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
host, port, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
held = []
for _ in range(count):
    held.append(socket.create_connection((host, port)))
    held[-1].sendall(b"\x94\x00\x01\xa4ping\x90")
    held[-1].recv(1)  # answered or refused
print("connected", flush=True)
sys.stdin.read()
"""
"""A client that opens connections and never closes one."""


@asynccontextmanager
async def open_files(most: int) -> AsyncIterator[None]:
    """Limits the number of files that this process may open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@asynccontextmanager
async def held_connections(address: str, count: int) -> AsyncIterator[None]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", HOLDER, *address.split(":"), str(count), stdin=pipe, stdout=pipe)
    assert process.stdout is not None
    try:
        assert b"connected\n" == await process.stdout.readline()
        yield
    finally:
        await process.communicate(b"")  # closing its input makes it exit


async def takes_snapshot(client: Client) -> bool:
    """False while the node is taking one by itself."""
    try:
        await client.snapshot()
    except ChangeRefused:
        return False
    return True


@pytest.mark.full
async def test_a_group_that_writes_little_does_not_keep_the_log_of_a_busy_one(tmp_path: Path) -> None:
    config = alone(tmp_path, groups=["slow"], log={"segment_mib": 1, "snapshot_mib": 1})
    async with running(config) as n1, connect(config.client_address, timeout=PATIENCE_S) as client:
        first = min((tmp_path / "data").rglob("segment*"))
        while first.exists():
            await client.put("large", bytes(200_000))
            assert 1_000 > (await client.group("slow").put("small", "x")).revision

        assert n1.node.replica("slow").snapshots.index


async def test_connections_beyond_the_file_limit_are_refused_and_the_log_keeps_working(tmp_path: Path) -> None:
    # A quarter of the limit is reserved. The rest has room for the node above any file that earlier tests have left open.
    limit = (max(map(int, os.listdir("/proc/self/fd"))) + 120) * 4 // 3
    small = {"log": {"segment_mib": 1, "snapshot_mib": 1}}
    async with open_files(limit), running(alone(tmp_path, **small)) as n1:
        address = n1.node.config.client_address
        async with connect(address, timeout=PATIENCE_S) as client:
            await client.put("x", "1")
            async with held_connections(address, limit):
                for number in range(4):
                    await client.put(f"large/{number}", bytes(600_000))
                await until(lambda: takes_snapshot(client))

                assert 200 == (await n1.get("/health"))[0]
                for timeout_s in doubling(0.25, "the late client receives the reason for its refusal"):
                    try:
                        # Each file that this process has closed since, such as a compacted segment, makes room for another client.
                        async with held_connections(address, limit), connect(address, timeout=timeout_s) as late:
                            await late.get("x")
                    except Unavailable as refused:
                        if "n1 cannot accept more clients: this process is limited to" in refused.message:
                            break
            async with connect(address, timeout=PATIENCE_S) as later:
                assert b"1" == (await later.get("x")).value
