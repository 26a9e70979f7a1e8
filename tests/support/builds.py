"""The compiled build of this checkout, cached in build/compiled, and the means to start a process on either build.

The first use after a change of the source takes minutes, so a test that calls these functions belongs to the full suite and needs a time
limit above `BUILD_S_MAX`. TEST_OPTIMIZATION=0 selects the C compiler's -O0, which builds several times faster.
"""

import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from contextlib import chdir
from pathlib import Path

from tests.support.paths import ROOT

BUILDS = ("interpreted", "compiled")
BUILD_S_MAX = 1200
"""The time limit of one build, which takes a few minutes on an idle machine."""
CACHE = ROOT / "build/compiled"
CACHED_COUNT_MAX = 3
"""The number of builds that are kept, because a run that started before an edit may still use an older one."""
TREE_VARIABLE = "TEST_COMPILED_TREE"
"""Set by `scripts/test --compiled`, so that one run uses one build even if the source changes meanwhile."""


def _digest(optimization: str) -> str:
    from scripts.building.compiling import package_files

    digest = hashlib.sha256(f"{ROOT} {sys.prefix} {sys.version} {optimization}".encode())
    with chdir(ROOT):
        tools = [*Path("scripts/building").glob("*.*"), Path("pyproject.toml"), Path(__file__), Path("tests/support/compiled_finder.py")]
        for path in sorted([*tools, *(path for path, _ in package_files())]):
            digest.update(f"\0{path}\0".encode() + path.read_bytes())
    return digest.hexdigest()[:16]


def _create_environment(tree: Path) -> None:
    """Creates a virtual environment with the packages and commands of the current one, in which `quorate` is the compiled package."""
    folder = tree / "environment"
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    shutil.copy(ROOT / "tests/support/compiled_finder.py", packages)
    (packages / "compiled.pth").write_text(
        f"{tree}\n"
        f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
        f"import compiled_finder; compiled_finder.install({str(ROOT.resolve())!r})\n"
    )
    for marker in Path(sys.prefix).glob("quorate-*.installed"):  # Without them, scripts/environment would install the source here.
        shutil.copy(marker, folder)
    scripts = sysconfig.get_path("scripts")
    for command in Path(scripts).iterdir():
        if command.is_file() and not (copy := folder / "bin" / command.name).exists():
            if (content := command.read_bytes()).startswith(b"#!"):
                copy.write_bytes(content.replace(os.fsencode(f"{scripts}/python"), os.fsencode(folder / "bin/python")))
                copy.chmod(0o755)
            else:
                copy.symlink_to(command)


def _build(tree: Path, optimization: str) -> None:
    print(f"Compiling Quorate with -O{optimization} into {tree.relative_to(ROOT)}", file=sys.stderr, flush=True)
    shutil.rmtree(tree, ignore_errors=True)
    program = f"import pathlib, scripts.building.compiling as c; c.build_wheel(pathlib.Path({str(tree)!r}), optimization={optimization!r})"
    subprocess.run([sys.executable, "-Wignore", "-c", program], cwd=ROOT, stdout=2, check=True, timeout=BUILD_S_MAX)
    with zipfile.ZipFile(next(tree.glob("*.whl"))) as wheel:
        wheel.extractall(tree)
    _create_environment(tree)


@functools.cache
def compiled_tree() -> Path:
    """Returns the directory that holds the compiled wheel and its unpacked contents. Builds it unless it is cached."""
    if chosen := os.environ.get(TREE_VARIABLE):
        return Path(chosen)
    optimization = os.environ.get("TEST_OPTIMIZATION", "2")
    if optimization not in ("0", "1", "2", "3"):
        raise ValueError(f"TEST_OPTIMIZATION must be 0, 1, 2 or 3, got {optimization!r}")
    tree = CACHE / _digest(optimization)
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (tree / "complete").exists():
            _build(tree, optimization)
        (tree / "complete").touch()
        for stamp in sorted(CACHE.glob("*/complete"), key=os.path.getmtime)[:-CACHED_COUNT_MAX]:
            shutil.rmtree(stamp.parent)
    return tree


def environment_of(build: str) -> dict[str, str]:
    """Returns the variables to add to the environment of `sys.executable`, so that it runs one of `BUILDS` in any directory."""
    assert build in BUILDS
    folders = [compiled_tree(), ROOT] if build == "compiled" else [ROOT]
    return {"PYTHONPATH": os.pathsep.join(map(str, folders)), "PYTHONSAFEPATH": "1", "TEST_BUILD": build}


if __name__ == "__main__":
    print(compiled_tree())
