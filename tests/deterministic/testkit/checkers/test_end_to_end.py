"""The checkers accept the simulated histories of correct engines and reject those of broken engines.

The simulator's own check of the ablated property is disabled, so that only the client history can reveal the violation.
"""

from collections.abc import Callable

import pytest

from quorate.protocols.core import Entry
from quorate.protocols.shared.sessions import Sessions
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.ablations import rows_of
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.workload import Operation
from quorate.testkit.engine_simulator.world.application import Application, Registers
from quorate.testkit.engine_simulator.world.node import Node
from tests.support.seeds import first_in_gate
from tests.support.testkit.list_clients import Lists
from tests.support.testkit.simulation_recorder import SimulationRecorder

ROWS = {row.name: row for row in rows_of("raft")}
BUDGET = Budget(seconds=20, states_max=500_000)

APPLICATIONS: dict[str, Callable[[], Application]] = {"register": lambda: Registers(cas=0), "cas": Registers, "list-append": Lists}


class IgnoresClientResults(InvariantChecker):
    """Checks the nodes' logs but not the results that clients receive."""

    def answers(self, node: Node, operation: Operation) -> None:
        self.acknowledged = max(self.acknowledged, node.machine.applied)

    def applied(self, node: Node, entry: Entry, result: bytes) -> None: ...


def verdict_of(model: str, seed: int, without: str | None = None) -> Verdict:
    recording = SimulationRecorder()
    row = ROWS[without] if without else None
    campaign = Campaign(
        RAFT if row is None else row.engine,
        seed,
        node_class=Node if row is None else row.node_class,
        sessions=Sessions if row is None else row.sessions,
        application=APPLICATIONS[model](),
        observer=recording,
        checker_class=InvariantChecker if row is None else IgnoresClientResults,
    )
    result = campaign.run(4_000, liveness=False)
    assert result.violation is None, result.violation
    return check(recording.history({"seed": seed}), model, BUDGET)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("model", APPLICATIONS)
@pytest.mark.parametrize("seed", first_in_gate(range(6), 2))
def test_a_correct_cluster_gives_a_history_that_is_accepted(model: str, seed: int) -> None:
    assert Validity.VALID is verdict_of(model, seed).answer


@pytest.mark.full
@pytest.mark.parametrize(
    ("model", "without"),
    [
        pytest.param("register", "AnswersBeforeApplying", marks=pytest.mark.full),
        pytest.param("cas", "AnswersBeforeApplying", marks=pytest.mark.full),
        pytest.param("list-append", "AnswersBeforeApplying", marks=pytest.mark.full),
        ("cas", "AppliesEveryCopy"),
        ("list-append", "AppliesEveryCopy"),
    ],
)
def test_a_broken_cluster_gives_a_history_that_is_rejected(model: str, without: str) -> None:
    assert any(verdict_of(model, seed, without).answer is Validity.INVALID for seed in range(80))
