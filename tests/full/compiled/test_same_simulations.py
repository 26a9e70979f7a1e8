"""A seed gives the same trace, log files, snapshots and state hashes on both builds."""

import re

import pytest

from quorate.protocols.engines import ENGINES
from quorate.testkit.node_simulator.settings import CONSENSUS
from tests.support.builds import BUILD_S_MAX
from tests.support.transcripts.comparison import common_transcript, first_difference, transcripts
from tests.support.transcripts.simulations import SESSION_ABLATIONS

pytestmark = pytest.mark.timeout(BUILD_S_MAX + 600)


def engines_in(transcript: str) -> set[str]:
    assert {"none"} == set(re.findall(r"^violation: (.*)", transcript, re.MULTILINE))
    return set(re.findall(r"^(\w+): trace ", transcript, re.MULTILINE))


@pytest.mark.parametrize(
    ("generator", "seed_count", "expected"),
    [
        ("nodes", 10, ["loses its power", "snapshot restored", r"removed \S+\.snapshot", r"file \S+\.wal", r"file \S+snapshot"]),
        ("networks", 5, ["bytes/s", r"file \S+\.wal"]),
        ("operators", 15, ["is killed", "snapshot restored", "member moved", r"file \S+snapshot"]),
    ],
)
def test_simulated_nodes_run_identically_with_every_engine(generator: str, seed_count: int, expected: list[str]) -> None:
    transcript = common_transcript(f"simulations:{generator}", range(seed_count))

    assert set(CONSENSUS) == engines_in(transcript)
    assert [] == [pattern for pattern in expected if not re.search(pattern, transcript)]


def test_the_engine_simulator_runs_identically_with_every_engine() -> None:
    assert set(ENGINES) == engines_in(common_transcript("simulations:engines", range(2 * len(ENGINES))))


def test_the_ablations_that_subclass_sessions_are_caught_at_the_same_event() -> None:
    transcript = common_transcript("simulations:session_ablations", range(len(SESSION_ABLATIONS)))

    assert 0 < len(SESSION_ABLATIONS) == transcript.count(" is caught")


def test_the_comparison_tells_two_seeds_of_one_engine_apart_and_quotes_the_first_difference() -> None:
    interpreted, _ = transcripts("simulations:operators", [0])
    _, compiled = transcripts("simulations:operators", [len(CONSENSUS)])
    compiled[0] = interpreted[0]  # This line names the seed.
    index = next(index for index, line in enumerate(interpreted) if line != compiled[index])

    assert first_difference(interpreted, compiled).splitlines() == [
        f"line {index + 1} differs, in seed 0",
        f"      before: {interpreted[index - 1]}",
        f" interpreted: {interpreted[index]}",
        f"    compiled: {compiled[index]}",
    ]
    assert "compiled: (end)" in first_difference(interpreted, interpreted[:-1])
