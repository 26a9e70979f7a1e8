"""Oversized requests and data paths, across releases."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster.processes import running_cluster
from tests.support.older_release import RELEASE_0_2, install_older_release
from tests.support.waiting import PATIENCE_S

OVERSIZED_PUT = """
import asyncio, sys
from quorate import TooLarge, connect

async def main():
    async with connect(sys.argv[1], timeout=30) as client:
        await client.put("x", "1")
        try:
            await client.put("x", bytes(20 << 20))
        except TooLarge as error:
            print(error)
        await client.put("x", "2")

asyncio.run(main())
"""
VISIT = """
import asyncio
from quorate import embedded

async def main():
    async with embedded("~/visits") as client:
        print((await client.get("visited")) is not None)
        await client.put("visited", "1")

asyncio.run(main())
"""


def output_of(program: str, *arguments: str, folder: Path, environment: dict[str, str]) -> str:
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, cwd=folder, env=os.environ | environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert 0 == done.returncode, done.stderr
    return done.stdout.strip()


def test_an_older_client_gets_a_definite_error_for_an_oversized_request(tmp_path: Path) -> None:
    older = install_older_release(tmp_path / "older")
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        assert "limit of 4 MiB" in output_of(OVERSIZED_PUT, cluster.endpoints, folder=tmp_path, environment=older)


def test_data_that_an_older_release_stored_below_a_literal_tilde_is_found(tmp_path: Path) -> None:
    older, home = install_older_release(tmp_path / "older", RELEASE_0_2), {"HOME": str(tmp_path / "home")}

    assert "False" == output_of(VISIT, folder=tmp_path, environment=older | home)
    assert (tmp_path / "~/visits").is_dir()
    assert "True" == output_of(VISIT, folder=tmp_path, environment=home)
