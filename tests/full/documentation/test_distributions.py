"""Each form in which the last commit can be distributed installs into an empty environment and runs the README's examples."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.support.documentation.tours import Tour, tour
from tests.support.paths import ROOT

__all__ = ["tour"]


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    clone = tmp_path_factory.mktemp("clone")
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    subprocess.run([sys.executable, "-P", "-m", "build", "--no-isolation", clone], check=True)
    (wheel,), (source,) = clone.glob("dist/*.whl"), clone.glob("dist/*.tar.gz")
    return {"wheel": wheel.as_uri(), "sdist": source.as_uri(), "git": f"git+{clone.as_uri()}"}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("form", ["wheel", "git", pytest.param("sdist", marks=pytest.mark.exhaustive)])
def test_an_installed_distribution_runs_the_examples_of_the_readme(form: str, urls: dict[str, str], tour: Tour) -> None:
    environment = tour.folder / "environment"
    venv.create(environment)
    pip = [sys.executable, "-m", "pip", "--python", environment / "bin/python"]
    subprocess.run([*pip, "install", "--quiet", f"quorate[transactions] @ {urls[form]}"], cwd=tour.folder, check=True)
    tour.environment["PATH"] = f"{environment}/bin{os.pathsep}{os.defpath}"
    tour.environment.pop("PYTHONPATH", None)

    assert environment in Path(tour.run("python -c 'import quorate; print(quorate.__file__)'")).parents
    tour.follow("README.md")
