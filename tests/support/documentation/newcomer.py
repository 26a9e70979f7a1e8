"""A copy of the checkout, and a shell without the tests' Python environment. The paths of both contain spaces."""

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.checkout import tracked
from tests.support.documentation.tours import Tour
from tests.support.paths import ROOT

INSTALL_S = 900
"""The time limit of a command that may have to download and install the dependencies first."""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("newcomer") / "my checkout"
    for path in tracked():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, folder / path, follow_symlinks=False)
    return folder


@pytest.fixture
def newcomer(checkout: Path, tmp_path: Path) -> Iterator[Tour]:
    shell = Tour(checkout)
    shell.timeout_s = INSTALL_S
    path = [folder for folder in os.get_exec_path() if not Path(folder, "quorate").exists()]
    shell.environment |= {"PATH": os.pathsep.join(path), "PYTHON": sys.executable, "QUORATE_LOCAL": str(tmp_path / "my cluster")}
    for name in "VIRTUAL_ENV", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE":
        shell.environment.pop(name, None)
    yield shell
    shell.run('[ ! -e "$QUORATE_LOCAL" ] || quorate down')


def run_and_keep_variables(shell: Tour, command: str) -> None:
    """Runs a command such as `export` or `source` in bash, and keeps the resulting variables for later commands."""
    _, *variables, _ = shell.run(f"{command.strip()} && printf '\\0' && env -0", codes=[0]).split("\0")
    shell.environment = dict(variable.split("=", 1) for variable in variables)
