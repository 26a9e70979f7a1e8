"""The checkers pass what etcd clients see under faults, and fail it if the clients read stale data."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.record import RunRecord, RunVerdict
from quorate.testkit.chaos.run import HISTORY, ChaosRun, RunOptions
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.files import read
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.verdict import Budget, Validity
from tests.support.runs import require_passed

BUDGET = Budget(120, 3_000_000)
SCENARIO = """
name: kills-and-partitions
doc: The leader is killed and isolated, and then a follower is isolated.
duration: 18s
schedule:
  - {at: 0s, for: 3s, fault: kill leader}
  - {after: 2s, for: 5s, fault: isolate leader}
  - {after: 2s, for: 5s, fault: isolate one-follower}
"""


async def run(scenario: Scenario, engine: str, directory: Path) -> RunRecord:
    options = RunOptions(scenario, engine, 5, scenario.duration_s, directory, scenario.name, BUDGET, "etcd")
    return await ChaosRun(options, ClusterUnderTest.of(scenario, engine, directory / "cluster"), print).run()


@pytest.mark.every_engine
@pytest.mark.failover
async def test_reads_writes_and_watches_through_every_node_survive_kills_and_partitions(tmp_path: Path, engine: str) -> None:
    (tmp_path / "scenario.yaml").write_text(SCENARIO)

    made = await run(scenario_files.find(str(tmp_path / "scenario.yaml")), engine, tmp_path)

    require_passed(made.verdict, made.reasons)
    assert [(model, Validity.VALID) for model in ("kv", "session", "watch")] == [(each.model, each.answer) for each in made.checks]
    history = read(tmp_path / HISTORY)
    seen = Counter((operation.function, operation.outcome) for operation in history.operations)
    assert all(seen[function, Outcome.OK] for function in ("get", "prefix", "put", "delete", "txn", "watch")), seen
    assert seen["put", Outcome.FAILED] and seen["put", Outcome.UNKNOWN] + seen["txn", Outcome.UNKNOWN], seen


async def test_serializable_reads_are_a_violation(tmp_path: Path) -> None:
    made = await run(scenario_files.named("control-stale-reads"), "raft", tmp_path)

    assert RunVerdict.VIOLATED is made.verdict, made.reasons
    assert {"kv": Validity.INVALID, "watch": Validity.VALID}.items() <= {each.model: each.answer for each in made.checks}.items()
    history = read(tmp_path / HISTORY)
    watches = [each for each in history.operations if each.function == "watch" and each.result[2]]
    first, upto, events, compacted = watches[0].result
    lossy = tuple(replace(each, result=(first, upto, events[1:], compacted)) if each is watches[0] else each for each in history.operations)
    assert Validity.INVALID is check(replace(history, operations=lossy), "watch", BUDGET).answer
