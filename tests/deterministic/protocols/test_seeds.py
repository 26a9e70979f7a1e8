"""The seeds that once found bugs, in one file per engine, now pass. scripts/simulate runs new seeds."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.campaign import EVENTS
from quorate.testkit.engine_simulator.case import Case, SystemUnderTest
from quorate.testkit.engine_simulator.engines import load
from tests.support.paths import ROOT

TESTS = ROOT / "tests"
FOLDER = TESTS / "seeds"


def lines(path: Path) -> Iterator[tuple[Case, str]]:
    """Returns each recorded run with the description of its bug and regression test."""
    for line in path.read_text().splitlines():
        if not line.startswith("#"):
            match = re.fullmatch(r"(\d+)(?:@(\d+))? +(\S.*; .*)", line)
            assert match, f"{path.name}: a line is `SEED[@STEPS]  what it found; the test that holds it`, not {line!r}"
            yield Case(int(match[1]), int(match[2] or EVENTS)), match[3]


SEEDS = [(path.stem, case, bug) for path in sorted(FOLDER.glob("*.txt")) for case, bug in lines(path)]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("engine", "case", "bug"), SEEDS, ids=[f"{engine}-{case.seed}" for engine, case, _ in SEEDS])
def test_a_seed_that_found_a_bug_now_passes(engine: str, case: Case, bug: str) -> None:
    result = SystemUnderTest(load(engine)).run(case)

    assert result.violation is None, f"{bug}: {result.violation}"


def test_every_line_belongs_to_an_engine_and_names_tests_that_exist() -> None:
    assert {engine for engine, _, _ in SEEDS} <= set(ENGINES)
    held = [name for _, _, bug in SEEDS for name in bug.rpartition("; ")[2].split(", ")]
    test_files = {path.name for path in (TESTS / "deterministic").rglob("test_*.py")}

    assert held
    assert [] == [name for name in held if name not in test_files and not (TESTS / "scenarios" / name).exists()]
