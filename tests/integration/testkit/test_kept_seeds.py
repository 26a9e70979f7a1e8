"""The seeds that once found bugs now pass.

tests/seeds/NAME.txt belongs to `scripts/simulate NAME`. A line has the options of a replay command, the bug, and the tests or scenarios
that reproduce the bug even after a change to the generator has given the seed another meaning:

    --engine raft --seed 195  # a lost acknowledgement left the window full; raft_lost_acks.txt
"""

import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from quorate.testkit.seed_runner.command import generator_of, seeds_of
from quorate.testkit.seed_runner.generator import Report, batches_of
from tests.support.generators import GENERATORS, parser_of
from tests.support.paths import ROOT

TESTS = ROOT / "tests"


def lines(path: Path) -> Iterator[tuple[str, str, str]]:
    for line in path.read_text().splitlines():
        if not line.startswith("#"):
            match = re.fullmatch(r"(--.*?) +# (.*; .*)", line)
            assert match, f"{path.name}: a line is `OPTIONS  # what it found; the tests that reproduce it`, not {line!r}"
            yield path.stem, match[1], match[2]


SEEDS = [line for path in sorted((TESTS / "seeds").glob("*.txt")) for line in lines(path)]


def reports_of(name: str, words: str) -> list[Report]:
    options = parser_of(name).parse_args(shlex.split(words))
    generator = generator_of(options)
    with ExitStack() as stack:
        generator.open(stack)
        return [generator.describe(run) for batch in batches_of(seeds_of(options), generator) for run in generator.run(batch)]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("name", "words", "bug"), SEEDS, ids=[f"{name} {words}" for name, words, _ in SEEDS])
def test_a_seed_that_found_a_bug_now_passes(name: str, words: str, bug: str) -> None:
    reports = reports_of(name, words)

    assert reports
    assert [] == [f"{report.failure}\n{report.text}" for report in reports if report.failure], bug


@pytest.mark.full
@pytest.mark.parametrize("name", GENERATORS)
def test_a_seed_of_every_generator_can_be_kept(name: str) -> None:
    [report] = reports_of(name, "--seed 1")

    assert (1, "", True) == (report.seed, report.failure, bool(report.text))


def test_every_line_belongs_to_a_generator_and_names_tests_that_exist() -> None:
    assert {name for name, _, _ in SEEDS} <= set(GENERATORS)
    held = [name for _, _, bug in SEEDS for name in bug.rpartition("; ")[2].split(", ")]
    test_files = {path.name for path in TESTS.rglob("test_*.py")}

    assert held
    assert [] == [name for name in held if name not in test_files and not (TESTS / "scenarios" / name).exists()]
