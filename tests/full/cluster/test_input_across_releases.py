"""Data that release 0.2.0 stored below an unexpanded path is still found."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.older_release import RELEASE_0_2, install_older_release
from tests.support.waiting import PATIENCE_S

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


def test_data_that_an_older_release_stored_below_a_literal_tilde_is_found(tmp_path: Path) -> None:
    older, home = install_older_release(tmp_path / "older", RELEASE_0_2), {"HOME": str(tmp_path / "home")}

    assert "False" == output_of(VISIT, folder=tmp_path, environment=older | home)
    assert (tmp_path / "~/visits").is_dir()
    assert "True" == output_of(VISIT, folder=tmp_path, environment=home)
