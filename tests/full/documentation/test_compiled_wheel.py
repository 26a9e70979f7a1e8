"""The documented option builds a compiled wheel from an sdist, and leaves nothing behind that a later pure wheel would include.

Only one module of the list is compiled here, to save time. `scripts/test --compiled` tests a wheel with all of them.
"""

import re
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.timeout(900)

PIP = (sys.executable, "-m", "pip", "--quiet")


def build(source: Path, folder: Path, *options: str) -> Path:
    subprocess.run([*PIP, "wheel", "--no-deps", "--wheel-dir", folder, *options, source], check=True)
    (wheel,) = folder.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The compiled wheel of the last commit's sdist, and the pure wheel that the same folder gives afterwards."""
    folder = tmp_path_factory.mktemp("wheels")
    subprocess.run(["git", "clone", "--quiet", ROOT, folder / "clone"], check=True)
    subprocess.run([sys.executable, "-P", "-m", "build", "--no-isolation", "--sdist", "--outdir", folder, folder / "clone"], check=True)
    subprocess.run(["tar", "-xf", *folder.glob("*.tar.gz")], cwd=folder, check=True)
    (project,) = folder.glob("quorate-*/pyproject.toml")
    project.write_text(re.sub(r"(?ms)^(\[tool.quorate.compiled\]).*?^\[", r'\1\n"cluster.wire" = ["batches"]\n[', project.read_text()))
    return build(project.parent, folder / "compiled", "--config-settings", "compiled=true"), build(project.parent, folder / "pure")


@pytest.fixture(scope="module")
def environment(wheels: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A virtual environment with only the compiled wheel and its declared dependencies."""
    folder = tmp_path_factory.mktemp("environment")
    venv.create(folder)
    subprocess.run([*PIP, "--python", folder / "bin/python", "install", wheels[0]], cwd=folder, check=True)
    return folder


def test_the_compiled_wheel_adds_only_extensions_and_a_later_pure_wheel_has_none(wheels: tuple[Path, Path]) -> None:
    compiled, pure = ({name for name in zipfile.ZipFile(wheel).namelist() if not name.endswith("/")} for wheel in wheels)

    assert [False, True] == [wheel.name.endswith("-py3-none-any.whl") for wheel in wheels]
    assert pure < compiled
    added = sorted(re.sub(r"\.cpython-.*\.so$", "", name) for name in compiled - pure)
    assert ["quorate/_compiled__mypyc", "quorate/builds", "quorate/cluster/wire/batches"] == added


def test_the_installed_wheel_names_its_build_and_runs_a_cluster(environment: Path) -> None:
    options = {"cwd": environment, "env": {}, "text": True}

    assert subprocess.check_output([environment / "bin/quorate", "--version"], **options).endswith(" (compiled)\n")
    subprocess.run([environment / "bin/python", ROOT / "scripts/building/try_installation.py", "compiled"], check=True, **options)


@pytest.mark.parametrize(
    "program", ["{}", "try: {}\nexcept Exception: import traceback; traceback.print_exc()"], ids=["uncaught", "logged"]
)
def test_a_traceback_shows_the_source_line_of_a_compiled_function(program: str, environment: Path) -> None:
    failing = program.format(r"from quorate.cluster.wire.batches import decode_results; decode_results(b'\xc1')")

    done = subprocess.run([environment / "bin/python", "-I", "-c", failing], cwd=environment, capture_output=True, text=True)

    assert re.search(rf'"{environment}/.*/quorate/cluster/wire/batches.py", line \d+, in decode_results\n .*unpackb\(', done.stderr)
