"""The scenarios of a FastAPI service under uvicorn, in every mode and with each timing of the dependencies' exit code."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.databases import Server, postgresql

__all__ = ["postgresql"]

ROOT = Path(__file__).parents[3]
OLDER_VERSIONS = Path.home() / ".cache/quorate"
"""`.ci/full` installs each older FastAPI into a folder here."""


@pytest.mark.parametrize("version", ["installed", "0.105.0", "0.115.14"])
def test_the_response_follows_the_outcome(version: str, postgresql: Server, tmp_path: Path) -> None:
    folder = OLDER_VERSIONS / f"fastapi-{version}"
    if version != "installed" and not folder.is_dir():
        reason = f"FastAPI {version} is not in {folder}; `.ci/full transactions` installs it"
        (pytest.fail if os.environ.get("REQUIRE_SERVERS") else pytest.skip)(reason)
    url = postgresql.url(asyncio.run(postgresql.new_database()), "asyncpg")
    command = [sys.executable, "-m", "tests.support.transactions.web_shop", url, str(tmp_path)]

    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": str(folder)}, capture_output=True, text=True)

    assert 0 == done.returncode, done.stdout + done.stderr
    assert version == "installed" or done.stdout.startswith(version)
