"""Lists the files of the checkout that git tracks."""

import functools
import os
import subprocess
import tomllib
from pathlib import Path

from tests.support.paths import ROOT

LAYERS = ("cli", "cluster", "integrations", "primitives", "protocols", "testkit", "transactions")


def tracked() -> list[Path]:
    """The files that git knows and that are here, relative to the root; links stay links."""
    listing = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return [path for name in listing.split("\0") if name and os.path.lexists(ROOT / (path := Path(name)))]


def installed_path(path: Path) -> Path:
    """Returns where a wheel has a file of `quorate/` or of a layer. `integrations/` only groups its packages."""
    return Path("quorate", *path.parts[path.parts[0] in ("quorate", "integrations") :])


@functools.cache
def compiled_paths() -> dict[str, str]:
    """Returns the path of each module of the compiled build, by module name."""
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["quorate"]["compiled"]
    return {f"quorate.{package}.{name}": f"{package.replace('.', '/')}/{name}.py" for package, names in listed.items() for name in names}
