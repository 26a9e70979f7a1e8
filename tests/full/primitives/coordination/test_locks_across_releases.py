"""Clients of this release and of an earlier one exclude each other, on the nodes of either release."""

import os
import subprocess
import sys

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.older_release import install_older_release
from tests.support.waiting import PATIENCE_S

PROGRAM = """
import asyncio, os, sys
from pathlib import Path
from quorate import Busy, Lock, ReadWriteLock, Semaphore, connect

endpoints, folder = sys.argv[1], Path(sys.argv[2])

async def use(admission, name, role):
    async with admission:
        mark = folder / f"{name}-{role}-{os.getpid()}-{id(asyncio.current_task())}"
        mark.touch()
        inside = [each.name.split("-")[1] for each in folder.glob(f"{name}-*")]
        assert {"writer": inside == ["writer"], "reader": "writer" not in inside, "user": len(inside) <= 2}[role], inside
        await asyncio.sleep(0.002)
        mark.unlink()

async def work(client):
    for _ in range(10):
        await use(Lock("a", on=client), "a", "writer")
        await use(ReadWriteLock("a", on=client).read(), "a", "reader")
        await use(Semaphore("b", permits=2, on=client), "b", "user")
        try:
            await use(Lock("a", on=client, timeout=0), "a", "writer")
        except Busy:
            pass

async def main():
    async with connect(endpoints, timeout=30) as client:
        print("ready", flush=True)
        sys.stdin.readline()
        await asyncio.gather(*(work(client) for _ in range(5)))

asyncio.run(main())
"""


@pytest.mark.parametrize("has_older_nodes", [False, True])
def test_holders_of_both_releases_exclude_each_other(tmp_path, has_older_nodes):
    older = install_older_release(tmp_path / "older")
    (marks := tmp_path / "marks").mkdir()
    with LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.start(environment=older if has_older_nodes else None)
        cluster.wait_ready(timeout_s=PATIENCE_S)
        command = [sys.executable, "-c", PROGRAM, cluster.endpoints, marks]
        clients = [
            subprocess.Popen(command, env=os.environ | release, cwd=marks, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            for release in (older, {}, older, {})
        ]
        try:
            assert [b"ready\n"] * 4 == [client.stdout.readline() for client in clients]
            for client in clients:
                client.stdin.close()

            assert [0] * 4 == [client.wait(PATIENCE_S) for client in clients]
        finally:
            for client in clients:
                client.kill()
                client.stdout.close()
