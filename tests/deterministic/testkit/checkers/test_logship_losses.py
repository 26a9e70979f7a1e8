"""A negative control: log shipping loses acknowledged writes, and every checker must detect that.

If one of these tests fails, either a checker is broken or log shipping has become safer. The runs are the ordinary ones of their seeds. For
comparison, they are repeated without manual promotions.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.logship_view import LOGSHIP, options
from quorate.testkit.engine_simulator.faults.nemesis import MANUAL_PROMOTION, MANUAL_PROMOTION_FIRST_NUMBER
from quorate.testkit.engine_simulator.invariants.consensus import LEADER_COMPLETE, ONE_LEADER, QUORUM_DURABLE, InvariantChecker
from quorate.testkit.engine_simulator.invariants.logship import LogshipChecker
from quorate.testkit.engine_simulator.workload import Observer
from quorate.testkit.engine_simulator.world.application import Application, Registers
from tests.support.testkit.list_clients import Lists
from tests.support.testkit.simulation_recorder import SimulationRecorder

STEPS = 4_000
BUDGET = Budget(seconds=20, states_max=500_000)
MODES = {"async": False, "semisync": True}
APPLICATIONS: dict[str, Callable[[], Application]] = {"register": lambda: Registers(cas=0), "cas": Registers, "list-append": Lists}
NOBODY_PROMOTES = frozenset(range(MANUAL_PROMOTION_FIRST_NUMBER, MANUAL_PROMOTION_FIRST_NUMBER + STEPS))


def in_mode(mode: str) -> Engine:
    """Puts all nodes of the ordinary runs in one mode."""
    return replace(LOGSHIP, options=lambda settings: replace(options(settings), semisync=MODES[mode]))


def verdict_of(model: str, mode: str, seed: int, omitted: frozenset[int] = frozenset()) -> tuple[Verdict, LogshipChecker, set[str]]:
    """Returns the verdict on the client history, the verdict on the nodes' logs, and the injected faults."""
    recording: SimulationRecorder = SimulationRecorder()
    observer: Observer = recording
    campaign = Campaign(in_mode(mode), seed, application=APPLICATIONS[model](), observer=observer, omitted=omitted)
    result = campaign.run(STEPS, liveness=False)
    checker = campaign.world.checker
    assert result.violation is None, result.violation
    assert isinstance(checker, LogshipChecker)
    return check(recording.history({"seed": seed}), model, BUDGET), checker, {strike.fault for strike in result.injected_faults}


@pytest.mark.parametrize("model", APPLICATIONS)
@pytest.mark.parametrize("mode", MODES)
def test_acknowledged_writes_are_lost_and_the_history_checkers_detect_it(model: str, mode: str) -> None:
    verdict, checker, faults = verdict_of(model, mode, 0)

    assert MANUAL_PROMOTION in faults
    assert checker.lost
    assert Validity.INVALID is verdict.answer, verdict


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("model", APPLICATIONS)
@pytest.mark.parametrize("mode", MODES)
def test_the_same_run_without_a_manual_promotion_loses_nothing(model: str, mode: str) -> None:
    """All other faults of the run still occur."""
    verdict, checker, faults = verdict_of(model, mode, 0, NOBODY_PROMOTES)

    assert faults
    assert MANUAL_PROMOTION not in faults
    assert not checker.lost
    assert Validity.VALID is verdict.answer, verdict


@pytest.mark.parametrize(
    ("mode", "seed", "invariant"),
    [("async", 0, QUORUM_DURABLE), ("async", 10, ONE_LEADER), ("semisync", 0, LEADER_COMPLETE), ("semisync", 1, QUORUM_DURABLE)],
)
def test_the_consensus_invariant_checker_rejects_log_shipping(mode: str, seed: int, invariant: str) -> None:
    result = Campaign(in_mode(mode), seed, checker_class=InvariantChecker).run(STEPS, liveness=False)

    assert result.violation is not None
    assert invariant == result.violation.invariant
