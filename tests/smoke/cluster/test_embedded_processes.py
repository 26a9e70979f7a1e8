"""An embedded node in a program that is killed, exits without closing it, or is started twice."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate import embedded
from tests.support.paths import ROOT

WRITER = """
import asyncio, itertools
from quorate import embedded

async def main():
    async with embedded("data") as client:
        for number in itertools.count():
            await client.put(f"k{number}", "x")
            print(number, flush=True)

asyncio.run(main())
"""
NEVER_CLOSES = """
import asyncio, gc
from quorate import embedded

async def main():
    client = await embedded("data")
    asyncio.create_task(anext(client.watch("k")))
    await client.put("other", "")
    await client.put("other", "")
    gc.collect()
    await client.put("k", "kept")

asyncio.run(main())
"""


def start(program: str, folder: Path) -> subprocess.Popen[str]:
    """Starts the program with warnings about unclosed resources enabled."""
    return subprocess.Popen(
        [sys.executable, "-W", "always::ResourceWarning", "-c", program],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


async def read(data: Path, key: str) -> str | None:
    async with embedded(data) as client:
        item = await client.get(key)
        return item and item.text


@pytest.mark.full
async def test_a_killed_program_keeps_every_write_that_was_acknowledged(tmp_path: Path) -> None:
    with start(WRITER, tmp_path) as program:
        assert program.stdout is not None
        for line in program.stdout:
            if line == "20\n":
                program.kill()
        last = line

    async with embedded(tmp_path / "data") as client:
        kept = await client.range(prefix="k", count_only=True)
    assert int(last) + 1 <= kept.total <= int(last) + 2


@pytest.mark.full
def test_a_program_that_never_closes_its_node_exits_quietly_and_loses_nothing(tmp_path: Path) -> None:
    reported = start(NEVER_CLOSES, tmp_path).communicate()

    assert ("", "") == reported
    assert "kept" == asyncio.run(read(tmp_path / "data", "k"))


@pytest.mark.full
async def test_a_second_process_is_refused_with_the_owner_of_the_directory(tmp_path: Path) -> None:
    async with embedded(tmp_path / "data"):
        _, reported = await asyncio.to_thread(start(WRITER, tmp_path).communicate)

    assert f"{tmp_path}/data is in use by process {os.getpid()}" in reported
