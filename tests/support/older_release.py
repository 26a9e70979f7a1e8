"""The release before this one, as an installer leaves it: its own code and its own entry points, out of the repository's history."""

import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.support.packages import describe
from tests.support.paths import ROOT

LATEST_RELEASE = "29d1e7e"
PARTS = ("pyproject.toml", "quorate", "cluster", "primitives", "protocols", "transactions")


def extract_older_release(folder: Path, *parts: str, commit: str = LATEST_RELEASE) -> None:
    """All of it, unless parts are named."""
    archive = subprocess.run(["git", "archive", commit, *parts], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"needs a clone with the commit {commit}: {archive.stderr.decode()}")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


def install_older_release(folder: Path, commit: str = LATEST_RELEASE) -> dict[str, str]:
    """The environment in which Python finds it before this one."""
    extract_older_release(folder, *PARTS, commit=commit)
    project = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))["project"]
    describe(folder, project["name"], project["version"], project["entry-points"])
    return {"PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": ""}
