"""Runs any checkout of Quorate with the current interpreter and libraries, so that only Quorate's code differs between measurements."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class Checkout:
    """The `quorate` command of a checkout, and the environment in which a process imports that checkout's code."""

    def __init__(self, root: Path, scratch: Path) -> None:
        """Writes the checkout's entry-point metadata to the `scratch` directory. The installed metadata cannot be used, because it might
        refer to modules that the checkout lacks.
        """
        project = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]
        metadata = Path(tempfile.mkdtemp(dir=scratch), "quorate.dist-info")
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: quorate\nVersion: {project['version']}\n")
        with (metadata / "entry_points.txt").open("w") as file:
            for group, points in project["entry-points"].items():
                print(f"[{group}]", *(f"{name} = {target}" for name, target in points.items()), sep="\n", file=file)
        module, function = project["scripts"]["quorate"].split(":")
        self.quorate = (sys.executable, "-P", "-c", f"import sys; from {module} import {function}; sys.exit({function}())")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "PYTHON"))}
        self.environment["PYTHONPATH"] = f"{metadata.parent}{os.pathsep}{root}"


def checkout_path(text: str) -> Path:
    """Parses the value of `--baseline`."""
    path = Path(text).resolve()
    if not all((path / name).is_file() for name in ("pyproject.toml", "quorate/__init__.py")):
        raise argparse.ArgumentTypeError(f"must be the path of a Quorate checkout, got {path}")
    return path


def compiled_checkout() -> Path:
    """Returns a directory that serves as a checkout of the compiled build. It shares the cache of `scripts/test --compiled`."""
    built = subprocess.run([sys.executable, "-m", "tests.support.builds"], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if built.returncode:
        raise OSError("the compiled build failed")
    return Path(shutil.copy(ROOT / "pyproject.toml", built.stdout.strip())).parent
