"""The build backend (PEP 517). It is setuptools, except that the config setting `compiled=true` selects the compiled wheel."""

import sys
import sysconfig
import tomllib
from collections.abc import Mapping
from pathlib import Path

from setuptools import build_meta
from setuptools.build_meta import (
    build_sdist,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

lazy from scripts.building import compiling

__all__ = [
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
    "prepare_metadata_for_build_wheel",
]

Settings = Mapping[str, str | list[str]] | None


def _is_compiled(settings: Settings) -> bool:
    """Returns True if the settings select the compiled build. Exits if the value is unknown, or if this Python cannot run that build."""
    if misspelt := [name for name in settings or () if name != "compiled" and "compil" in name.lower()]:
        sys.exit(f"error: unknown config setting `{misspelt[0]}`; use compiled=true")
    value = (settings or {}).get("compiled", "false")
    if value not in ("true", "false"):
        sys.exit(f"error: the config setting `compiled` must be true or false, got {value!r}")
    if value == "true" and (sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED") or sys.platform == "win32"):
        sys.exit("error: the compiled build needs standard CPython (not free-threaded) on Linux or macOS; omit compiled=true")
    return value == "true"


def _refuse_compiled(settings: Settings) -> None:
    if _is_compiled(settings):
        sys.exit("error: an editable install cannot be compiled, because edits would have no effect; omit either -e or compiled=true")


def compiler_requirement() -> str:
    """Returns the pin of mypy, which contains mypyc. The `dev` extra holds it, so the tests and the wheels use the same compiler."""
    extra = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]["optional-dependencies"]["dev"]
    (pin,) = (requirement for requirement in extra if requirement.startswith("mypy=="))
    return pin


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    compiler = [compiler_requirement()] if _is_compiled(config_settings) else []
    return [*build_meta.get_requires_for_build_wheel(config_settings), *compiler]


def build_wheel(wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    if not _is_compiled(config_settings):
        return build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)
    compiling.require_tools(compiler_requirement())
    return compiling.build_wheel(Path(wheel_directory)).name


def get_requires_for_build_editable(config_settings: Settings = None) -> list[str]:
    _refuse_compiled(config_settings)
    return build_meta.get_requires_for_build_editable(config_settings)


def build_editable(wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    _refuse_compiled(config_settings)
    return build_meta.build_editable(wheel_directory, config_settings, metadata_directory)
