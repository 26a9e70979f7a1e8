"""Safeguards that matter only in rare interleavings. Each has a readable fixed schedule that passes with it and fails without it."""

import pytest

from quorate.testkit.engine_simulator.ablations import rows_of
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.scenario import Scenario
from tests.deterministic.protocols.ablation_schedules import (
    SCHEDULES,
)

ROWS = {row.name: row for row in rows_of("raft")}


def reported(schedule: str, name: str | None = None) -> list[str]:
    if name is None:
        return Scenario(RAFT).run(schedule).splitlines()
    return Scenario(ROWS[name].engine, ROWS[name].node_class).run(schedule).splitlines()


@pytest.mark.parametrize(("schedule", "name", "invariant"), SCHEDULES, ids=[name for _, name, _ in SCHEDULES])
def test_a_fixed_schedule_detects_the_ablation(schedule: str, name: str, invariant: str) -> None:
    broken = [line for line in reported(schedule, name) if line.startswith("VIOLATION")]

    assert [] == [line for line in reported(schedule) if line.startswith("VIOLATION")]
    assert len(broken) == 1
    assert broken[0].startswith(f"VIOLATION {invariant}")


COMES_BACK_FROM_ISOLATION = """
cluster 3 election_ticks=10 heartbeat_ticks=2 lease_ticks=3
elect n1
cut n3
tick n3 60
heal
tick n1 2
settle
state n1
----
"""


def test_a_node_that_was_cut_off_deposes_the_leader_on_its_return_without_pre_vote() -> None:
    assert reported(COMES_BACK_FROM_ISOLATION)[-1].startswith("n1 leader term=1 ")
    assert not reported(COMES_BACK_FROM_ISOLATION, "NoPreVote")[-1].startswith("n1 leader")
