"""The time that a target takes to deliver a signal is not part of the fault."""

import pytest

from quorate.testkit.chaos.observe import NodeTimeline
from quorate.testkit.chaos.record import FaultBand, Progress, RoleSpan
from quorate.testkit.chaos.recording import from_first_effect


@pytest.mark.parametrize(
    ("kind", "start_ms", "end_ms", "expected_ms"),
    [("kill", 100, 3000, 900), ("pause", 100, 3000, 900), ("kill", 950, 3000, 950), ("pause", 100, 500, 100), ("stop", 100, 3000, 100)],
)
def test_a_kill_or_pause_begins_with_the_last_response_before_the_silence(kind, start_ms, end_ms, expected_ms):
    spans = [RoleSpan(0, 1000, "leader", 1), RoleSpan(1000, 2000, "down", 1), RoleSpan(2000, 3000, "follower", 2)]
    timeline = NodeTimeline(spans, [Progress(at_ms, 1, 1) for at_ms in (0, 400, 900, 2000)])

    assert expected_ms == from_first_effect(FaultBand("1", kind, kind, ("n1",), (), start_ms, end_ms, {}), {"n1": timeline}).start_ms
