"""The build backend's choice of the build, and its errors. tests/full/documentation/test_compiled_wheel.py runs the C compiler."""

import subprocess
import sys
from importlib.metadata import version

import pytest

from scripts.building import backend, compiling
from tests.support.paths import ROOT

COMPILED = {"compiled": "true"}


@pytest.fixture(autouse=True)
def in_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(backend.build_meta, "get_requires_for_build_wheel", lambda settings: [])  # It would write into the checkout.


def test_only_the_compiled_build_requires_mypy_and_in_the_version_that_the_tests_use() -> None:
    assert [] == backend.get_requires_for_build_wheel() == backend.get_requires_for_build_wheel({"compiled": "false"})
    assert [f"mypy=={version('mypy')}"] == backend.get_requires_for_build_wheel(COMPILED)


@pytest.mark.parametrize("value", ["yes", "", ["true", "false"]])
def test_an_unknown_value_is_refused(value: str | list[str], tmp_path) -> None:
    with pytest.raises(SystemExit, match="`compiled` must be true or false, got"):
        backend.build_wheel(str(tmp_path), {"compiled": value})


def test_an_editable_install_cannot_be_compiled() -> None:
    with pytest.raises(SystemExit, match="omit either -e or compiled=true"):
        backend.get_requires_for_build_editable(COMPILED)


@pytest.mark.parametrize("python", ["pypy", "free-threaded", "windows"])
def test_an_unsupported_python_is_refused(python: str) -> None:
    with pytest.raises(SystemExit, match="needs standard CPython"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys.implementation, "name", "pypy" if python == "pypy" else "cpython")
        patch.setattr(backend.sysconfig, "get_config_var", {"Py_GIL_DISABLED": python == "free-threaded"}.get)
        patch.setattr(sys, "platform", "win32" if python == "windows" else "linux")
        backend.get_requires_for_build_wheel(COMPILED)


@pytest.mark.parametrize(("compiler", "reason"), [("no-such-compiler", "No such file"), ("false", "exit code 1")])
def test_a_missing_or_broken_c_compiler_is_explained(compiler: str, reason: str, tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CC", compiler)

    with pytest.raises(SystemExit, match=f"`{compiler}` failed: {reason}.*\nInstall them"):
        backend.build_wheel(str(tmp_path), COMPILED)


def test_another_version_of_mypy_is_refused() -> None:
    with pytest.raises(SystemExit, match=r"needs mypy==1\.0"):
        compiling.require_tools("mypy==1.0")


@pytest.mark.full
@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("class A: ...\nclass B: ...\nclass C(A, B): ...", "Multiple inheritance is not supported"),
        ("from librt.time import time\ndef now() -> float: return time()", "imports librt"),
    ],
)
def test_the_check_fails_on_a_module_that_cannot_be_part_of_the_build(source: str, error: str, tmp_path) -> None:
    (tmp_path / "quorate").mkdir()
    for name, text in {"__init__": "", "builds": "", "hot": source}.items():
        (tmp_path / f"quorate/{name}.py").write_text(text)
    (tmp_path / "pyproject.toml").write_text('tool.setuptools.package-dir.quorate = "quorate"\ntool.quorate.compiled."" = ["hot"]')

    done = subprocess.run([sys.executable, compiling.__file__], cwd=tmp_path, capture_output=True, text=True)

    assert 1 == done.returncode
    assert error in done.stdout + done.stderr


def test_a_misspelt_setting_is_refused_instead_of_giving_the_interpreted_build(tmp_path) -> None:
    with pytest.raises(SystemExit, match="unknown config setting `compile`; use compiled=true"):
        backend.build_wheel(str(tmp_path), {"compile": "true"})
