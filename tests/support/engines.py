"""Chooses a test's engine: Raft, or the one that --engine names. With --all, a test marked `every_engine` runs on a second one, chosen by
its name, and with --exhaustive on each."""

from zlib import crc32

import pytest

from quorate.protocols.engines import ENGINES

MANUAL_FAILOVER = ("logship",)
"""Engines with manual failover: tests marked `failover` do not run on them."""


def _wanted(metafunc: pytest.Metafunc, *, is_marked: bool) -> list[str]:
    option = metafunc.config.getoption
    asked = option("--engine")
    if asked not in (None, "all", *ENGINES):
        raise pytest.UsageError(f"--engine: no engine {asked!r}; there are all, {', '.join(ENGINES)}")
    if asked is not None:
        return list(ENGINES) if asked == "all" else [asked]
    if not is_marked or not option("--all"):
        return ["raft"]
    if option("--exhaustive"):
        return list(ENGINES)
    others = [name for name in ENGINES if name not in ("raft", *MANUAL_FAILOVER)]
    return ["raft", others[crc32(metafunc.function.__name__.encode()) % len(others)]]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    is_parametrized = any("engine" in mark.args[0] for mark in metafunc.definition.iter_markers("parametrize"))
    if "engine" in metafunc.fixturenames and not is_parametrized:
        marks = {mark.name for mark in metafunc.definition.iter_markers()}
        names = _wanted(metafunc, is_marked="every_engine" in marks)
        chosen = [name for name in names if "failover" not in marks or name not in MANUAL_FAILOVER]
        metafunc.parametrize("engine", chosen, scope="session")
