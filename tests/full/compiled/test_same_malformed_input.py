"""Malformed input gets the same responses and leaves the same state on both builds, and stops no replica."""

import re

import pytest

from quorate.cluster.replicated_log import COMMANDS_VERSION
from tests.support.builds import BUILD_S_MAX
from tests.support.transcripts.comparison import common_transcript

pytestmark = pytest.mark.timeout(BUILD_S_MAX + 600)


def test_malformed_commands_have_the_same_results_and_effects_at_every_command_version() -> None:
    transcript = common_transcript("commands:commands", range(3 * (COMMANDS_VERSION + 1)))
    endings = re.findall(r"^revision (\d+), snapshot (\w+), restored (\w+)$", transcript, re.MULTILINE)

    assert endings and all(int(revision) > 20 and snapshot == restored for revision, snapshot, restored in endings)
    assert "a batch must" in transcript


@pytest.mark.parametrize(
    ("program", "seed_count", "expected"),
    [
        ("frames:requests", 10, ["malformed frame", "outcome PutResult", "unknown method", "expects"]),
        ("frames:responses", 10, ["malformed frame", "outcome PutResult", "different state machine"]),
        ("frames:peers", 10, ["malformed frame", "outcome PutResult", "'hello'", "expected a peer message"]),
        ("etcd:requests", 2, ["HTTP/1.1 200", "HTTP/1.1 400", "prev_kv", "grpc-status"]),
    ],
)
def test_malformed_frames_have_the_same_consequences(program: str, seed_count: int, expected: list[str]) -> None:
    transcript = common_transcript(program, range(seed_count))

    assert ["none"] * seed_count == re.findall(r"^violation: (.*)", transcript, re.MULTILINE)
    assert [] == [text for text in expected if text not in transcript]
