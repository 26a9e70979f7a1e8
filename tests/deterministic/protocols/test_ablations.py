"""Every safeguard is needed: without it, a seed of the ordinary random workload breaks the expected invariant.

The tables record the seeds, so that these tests are fast. After a change to the simulator or an engine, the seeds produce different runs.
`python -m tests.deterministic.protocols.ablations` then finds new ones.
"""

import re
from functools import cache

import pytest

from quorate.protocols.raft import Rules
from quorate.testkit.engine_simulator import Campaign, Result
from quorate.testkit.engine_simulator.ablations import LIVENESS, SAFETY, TABLES, AblationRow, raft, rows_of
from quorate.testkit.engine_simulator.engines import load
from tests.deterministic.protocols.ablation_schedules import SCHEDULES
from tests.support.documentation.pages import page
from tests.support.protocols.ablation_report import at_its_seed, hunt
from tests.support.seeds import first_in_gate

PAGE = "docs/internals/ablations.md"
ROWS = [(engine, row) for engine in TABLES for row in rows_of(engine) if row.seed is not None]


@cache
def result_of(row: AblationRow) -> Result:
    return at_its_seed(row)


@pytest.mark.parametrize(
    ("engine", "row"),
    [
        pytest.param(engine, row, id=f"{engine}-{row.name}", marks=[pytest.mark.full] if row.kind == LIVENESS else [])
        for engine, row in ROWS
    ],
)
def test_a_seed_detects_the_ablation(engine: str, row: AblationRow) -> None:
    violation = result_of(row).violation

    assert violation is not None, (
        f"seed {row.seed} holds now: python -m tests.deterministic.protocols.ablations hunt {engine} 2000 {row.name}"
    )
    assert violation.invariant in row.invariants, violation


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", TABLES)
@pytest.mark.parametrize("kind", first_in_gate([SAFETY, LIVENESS]))
def test_the_same_seeds_pass_with_every_safeguard_in_place(engine: str, kind: str) -> None:
    events = {row.seed: result_of(row).steps for row in rows_of(engine) if row.seed is not None and row.kind == kind}
    results = [Campaign(load(engine), seed).run(steps, liveness=kind == LIVENESS) for seed, steps in sorted(events.items())]

    assert [] == [(result.seed, str(result.violation)) for result in results if result.violation is not None]


def test_every_ablation_has_a_seed_or_a_schedule_and_an_explanation() -> None:
    shown = {row.name for _, row in ROWS} | {name for _, name, _ in SCHEDULES}

    assert [] == [row.name for engine in TABLES for row in rows_of(engine) if row.name not in shown]
    assert [] == [row.name for engine in TABLES for row in rows_of(engine) if (row.seed is None) != bool(row.rare)]


def test_every_raft_rule_has_an_ablation_except_one_with_a_stated_reason() -> None:
    broken = [one for one in vars(raft).values() if isinstance(one, type) and issubclass(one, Rules) and one is not Rules]
    taken_out = {name for one in broken for name in vars(one)}

    assert {one.__name__ for one in broken} <= {row.name for row in rows_of("raft")}
    assert {"commit_to_believe"} == {name for name in dir(Rules) if not name.startswith("_")} - taken_out
    assert raft.__doc__ is not None
    assert "commit_to_believe" in raft.__doc__


def test_every_engine_has_at_least_six_uniquely_named_ablations() -> None:
    for engine in TABLES:
        names = [row.name for row in rows_of(engine)]
        assert len(set(names)) == len(names) >= 6


def test_the_examples_of_the_page_are_ablations_with_their_safeguards() -> None:
    examples = re.findall(r"^\| `(\w+)` \| `(\w+)` \| (.*?) \|", page(PAGE), re.MULTILINE)
    safeguards = {(engine, row.name): row.safeguard for engine, row in ROWS}

    assert examples
    assert [safeguards[engine, name].lower() for engine, name, _ in examples] == [safeguard.lower() for _, _, safeguard in examples]


@pytest.mark.full
def test_an_ablation_violates_each_invariant_that_the_page_lists() -> None:
    listed = {invariant.lower() for invariant in re.findall(r"^- (.*)\.$", page(PAGE), re.MULTILINE)}
    violations = [result_of(row).violation for _, row in ROWS]

    assert listed
    assert set() == listed - {violation.invariant.lower() for violation in violations if violation is not None}


def test_a_seed_search_returns_the_first_failing_seed_or_none() -> None:
    row = next(row for row in rows_of("raft") if row.name == "AcksBeforeSync")
    found = hunt(row, range(100))

    assert found is not None
    assert found.violation is not None
    assert hunt(row, range(found.seed)) is None


def test_an_engine_without_a_table_has_no_ablations() -> None:
    assert () == rows_of("toy")
