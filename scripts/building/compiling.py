"""Compiles the modules that [tool.quorate.compiled] lists into one shared library, and packs it into a wheel beside their source.

The functions run in the root of a checkout or an sdist. They work in a new temporary folder, so nothing that they generate can end up in a
later wheel. `python -m scripts.building.compiling` stops after mypyc, so it needs no C compiler.

Relies on internals of mypyc: its calls of the two functions in `REDIRECTED_CALLS`, and the text of the C code that imports librt. After a
change: tracebacks lack source lines, `throw` warns, or the wheel lacks a dependency. Only the tests notice that. Tested by
tests/full/documentation/test_compiled_wheel.py and tests/deterministic/compiled/test_user_values.py.
"""

import gc
import importlib.metadata
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

from setuptools import Extension, setup
lazy from mypyc.build import mypycify

HERE = Path(__file__).resolve().parent
LIBRARY = "quorate._compiled"
PROBE = "quorate/builds.py"
"""The module that reports the build by checking whether it was compiled itself."""
C_FLAGS = [
    "-fno-semantic-interposition",  # Calls within the library are direct, and can be inlined.
    "-w",  # Nobody can act on a warning about generated code.
    "-Wno-misleading-indentation",  # This analysis is very slow in a large file, and runs even with -w.
]
REDIRECTED_CALLS = {
    "PyCode_NewEmpty": "quorate_code_with_absolute_path",
    "PyObject_CallFunctionObjArgs": "quorate_call_without_deprecated_throw",
}
"""The functions of Python that the library calls through a correction in one of this folder's C files."""
LINKER_FLAGS = ["-Wl,-Bsymbolic"] if sys.platform == "linux" else []


def _tools() -> dict:
    return tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["tool"]


def package_files() -> Iterator[tuple[Path, Path]]:
    """Yields each file of the package with its installed path. It ignores the links in quorate/, which an sdist and Windows lack."""
    folders = {Path(*package.split(".")): Path(folder) for package, folder in _tools()["setuptools"]["package-dir"].items()}
    for installed, folder in folders.items():
        for path in sorted(folder.rglob("*")):
            target = installed / path.relative_to(folder)
            owner = Path(*target.parts[:2])
            if path.is_file() and "__pycache__" not in path.parts and (owner == installed or owner not in folders):
                yield path, target


def _mypyc_arguments() -> list[str]:
    listed = _tools()["quorate"]["compiled"]
    paths = [Path("quorate", *package.split("."), f"{name}.py").as_posix() for package, names in listed.items() for name in names]
    return [f"--config-file={HERE / 'mypyc.ini'}", *sorted({PROBE, *paths})]


@contextmanager
def _workspace() -> Iterator[Path]:
    """Yields a temporary folder with a copy of the package. Its path is relative, as setuptools requires of source files."""
    Path("build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="compiling-", dir="build") as name:
        folder = Path(os.path.relpath(name))
        for path, target in package_files():
            (folder / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, folder / target)
        yield folder


def _generate(folder: Path, optimization: str) -> list[Extension]:
    """Translates the modules to C in the workspace. The first extension is the library, and each other one loads a module from it."""
    arguments = _mypyc_arguments()
    with chdir(folder):
        extensions = mypycify(arguments, opt_level=optimization, debug_level="0", strip_asserts=False, group_name=LIBRARY, target_dir="c")
    for extension in extensions:
        extension.sources = [str(folder / path) for path in extension.sources]
        extension.depends = []
        extension.include_dirs = [str(folder / path) for path in extension.include_dirs]
        extension.extra_compile_args = [*extension.extra_compile_args, *C_FLAGS]
        extension.extra_link_args = LINKER_FLAGS
    library = extensions[0]
    if any("if (import_librt_" in Path(path).read_text("utf-8") for path in library.sources):
        sys.exit("error: the generated code imports librt, which is not a dependency of Quorate")
    library.sources += [str(shutil.copy(path, folder)) for path in sorted(HERE.glob("*.c"))]
    library.define_macros += REDIRECTED_CALLS.items()
    return extensions


def require_tools(compiler_requirement: str) -> None:
    """Exits with advice unless the pinned mypy, a C compiler and Python's headers are installed."""
    # pip's finder for an in-tree backend ignores the name in a search, and also returns this project.
    installed = [f"mypy=={each.version}" for each in importlib.metadata.distributions(name="mypy") if each.name == "mypy"]
    if installed[:1] != [compiler_requirement]:
        sys.exit(f"error: the compiled build needs {compiler_requirement}; install it, or omit --no-build-isolation")
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC")
    command = [*shlex.split(compiler), "-fsyntax-only", "-I", sysconfig.get_path("include"), "-x", "c", "-"]
    try:
        subprocess.run(command, input="#include <Python.h>\n", capture_output=True, text=True, check=True)
        return
    except OSError as error:
        problem = error.strerror
    except subprocess.CalledProcessError as error:
        problem = error.stderr.strip() or f"exit code {error.returncode}"
    sys.exit(
        f"error: the compiled build needs a C compiler and Python's headers, but `{compiler}` failed: {problem}\n"
        "Install them (Debian: apt-get install gcc libc6-dev; macOS: xcode-select --install), or omit compiled=true."
    )


def build_wheel(destination: Path, *, optimization: str = "2") -> Path:
    """Builds the compiled wheel in `destination` with this -O level of the C compiler, and returns its path."""
    with _workspace() as folder:
        options = {
            "egg_info": {"egg_base": str(folder)},
            "build": {"build_base": str(folder)},
            "build_ext": {"parallel": os.cpu_count()},
            "bdist_wheel": {"dist_dir": str(folder)},
        }
        setup(script_name="setup.py", script_args=["--quiet", "bdist_wheel"], options=options, ext_modules=_generate(folder, optimization))
        (wheel,) = folder.glob("*.whl")
        destination.mkdir(parents=True, exist_ok=True)
        return Path(shutil.copy(wheel, destination))


if __name__ == "__main__":
    gc.disable()  # mypyc keeps millions of objects. Scanning them, and freeing them at exit, would take a third of the time.
    with _workspace() as workspace:
        _generate(workspace, "0")
    print("Success: mypyc translates the modules of the compiled build", flush=True)
    os._exit(0)
