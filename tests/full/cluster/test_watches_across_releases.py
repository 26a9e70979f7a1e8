"""Idle watches between this release and the previous one, in both directions, with a real node."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.older_release import RELEASE_0_5, install_older_release

PROGRAM = """
import asyncio, sys
from quorate import connect

async def main():
    async with connect(sys.argv[1], timeout=30) as client, client.watch("quiet") as watch, client.watch("quiet") as other:
        revision = (await client.put("busy", "1")).revision
        while sys.argv[2] == "advances" and watch.revision < revision:
            await asyncio.sleep(0.05)
        await client.put("quiet", "at last")
        print((await anext(watch)).current.text, (await anext(other)).current.text)

asyncio.run(main())
"""


@pytest.mark.parametrize("older_side", ["client", "node"])
def test_an_older_client_is_advanced_and_an_older_node_still_serves(tmp_path: Path, older_side: str) -> None:
    older = install_older_release(tmp_path / "older")
    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.start(environment=older if older_side == "node" else {})
        cluster.wait_ready()
        command = [sys.executable, "-c", PROGRAM, cluster.endpoints, "advances" if older_side == "client" else "stays"]
        environment = os.environ | (older if older_side == "client" else {})
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)

    assert "at last at last\n" == done.stdout, done.stderr


def test_a_client_before_the_oldest_supported_release_is_refused_by_name(tmp_path: Path) -> None:
    environment = os.environ | install_older_release(tmp_path / "older", RELEASE_0_5)
    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.start()
        cluster.wait_ready()
        command = [sys.executable, "-c", PROGRAM, cluster.endpoints, "stays"]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)

    assert "this client is older than Quorate 0.6.0" in done.stderr
