"""Installs an earlier release, with its own code and entry points, from the repository's history."""

import subprocess
import tomllib
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.packages import describe
from tests.support.paths import ROOT

LATEST_RELEASE = "a72fa86d"
"""Release 0.6.0, the oldest whose nodes and clients work with this one. Only the stored data of the others must open."""
RELEASE_0_5 = "fd22ae7b"
RELEASE_0_4 = "7f293b63"
RELEASE_0_3 = "108a68b3"
RELEASE_0_2 = "29d1e7e"
PARTS = (":!tests", ":!docs", ":!examples", ":!scripts")
"""Git pathspecs for the installed code. They name what is left out, because the releases have different packages."""


def extract_older_release(folder: Path, *parts: str, commit: str = LATEST_RELEASE) -> None:
    """Extracts the whole release, unless parts are named."""
    archive = subprocess.run(["git", "archive", commit, *parts], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"needs a clone with the commit {commit}: {archive.stderr.decode()}")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


def install_older_release(folder: Path, commit: str = LATEST_RELEASE) -> dict[str, str]:
    """Installs an older release and returns an environment in which Python prefers it to this checkout."""
    extract_older_release(folder, *PARTS, commit=commit)
    if not (command := folder / "quorate/cli").exists():  # Local clusters start their nodes through this package.
        command.mkdir()
        (command / "__init__.py").touch()
        (command / "main.py").write_text("from quorate.cluster.cli.main import main\n\nraise SystemExit(main())\n")
    for package in {path.parent for path in folder.rglob("*.py")}:  # Otherwise, each node of each test would compile the release again.
        (shared := ROOT / "build/release-bytecode" / commit / package.relative_to(folder)).mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            (package / "__pycache__").symlink_to(shared)
    project = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))["project"]
    describe(folder, project["name"], project["version"], project["entry-points"])
    return {"PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": ""}
