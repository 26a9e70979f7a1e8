"""The wheel contains exactly the tracked package files and installs a working command."""

import os
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

from tests.support.checkout import LAYERS, installed_path, tracked
from tests.support.paths import ROOT


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel built from the tracked files alone, in a folder that holds nothing else."""
    source = tmp_path_factory.mktemp("source")
    for path in tracked():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / path, source / path, follow_symlinks=False)
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(folder), str(source)]
    done = subprocess.run(build, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return next(folder.glob("*.whl"))


def test_the_wheel_holds_exactly_the_tracked_package_files(wheel: Path) -> None:
    expected = sorted(
        str(installed_path(path)) for path in tracked() if path.parts[0] in (*LAYERS, "quorate") and not (ROOT / path).is_dir()
    )
    names = zipfile.ZipFile(wheel).namelist()

    assert expected == sorted(name for name in names if ".dist-info/" not in name)
    assert (ROOT / "docs/operations/runbooks.md").read_bytes() == zipfile.ZipFile(wheel).read(
        "quorate/cluster/dashboard/templates/runbooks.md"
    )
    assert {"quorate"} == {top for name in names if not (top := name.partition("/")[0]).endswith(".dist-info")}


def test_the_installed_wheel_provides_the_command(wheel: Path, tmp_path: Path) -> None:
    """The test uses the dependencies that are installed here. scripts/test-lowest installs those that are declared, and no others."""
    environment, empty = tmp_path / "environment", tmp_path / "empty"
    empty.mkdir()
    venv.create(environment)
    python = environment / "bin" / "python"
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--disable-pip-version-check", "--no-deps", wheel]
    subprocess.run(install, cwd=empty, check=True, timeout=600)

    def run(*command: str | Path) -> str:
        dependencies = os.environ | {"PYTHONPATH": str(Path(pytest.__file__).parents[1])}
        done = subprocess.run(command, cwd=empty, env=dependencies, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    version = wheel.name.split("-")[1]
    assert f"quorate {version} (interpreted)\n" == run(environment / "bin" / "quorate", "--version")
    assert "Usage" in run(environment / "bin" / "quorate", "--help")
    where = Path(run(python, "-c", "import quorate; print(quorate.__file__)").strip())
    assert environment in where.parents
