"""Two-phase and three-phase commit in virtual time: where 2PC blocks and 3PC continues, and where continuing is unsafe."""

from collections.abc import Callable

import pytest

from quorate.protocols.textbook.commit_protocols import COORDINATOR, CommitSimulation, State
from quorate.testkit.engine_simulator.scenario import Scenario
from quorate.testkit.engine_simulator.scenario.variants import load

NAMES = "a", "b", "c"
POINTS = [f"{point} {name}" for point in ("asked", "pre-committed", "committed") for name in NAMES]


def world(
    phases: int, seed: int = 0, *, needs_majority: bool = False, at: str = "", act: Callable[[CommitSimulation], None] | None = None
) -> CommitSimulation:
    """Returns a world in which `act` happens when the coordinator passes the point `at`."""
    made = CommitSimulation(NAMES, phases=phases, needs_majority=needs_majority, seed=seed)

    def on_point(point: str) -> None:
        if point == at and act is not None:
            act(made)

    made.coordinator.on_point = on_point
    made.coordinator.begin()
    made.run()
    return made


def crash(world: CommitSimulation) -> None:
    world.crash(COORDINATOR)


def crash_and_part(world: CommitSimulation) -> None:
    """The coordinator has sent pre-commit only to `a`, which is then isolated from the others."""
    world.crash(COORDINATOR)
    world.after(10, lambda: world.part(["a"], ["b", "c"]))


@pytest.mark.parametrize("phases", [2, 3])
@pytest.mark.parametrize("seed", range(20))
def test_without_faults_all_participants_commit(phases: int, seed: int) -> None:
    assert {State.COMMITTED} == set(world(phases, seed).states().values())


def test_when_its_coordinator_dies_two_phase_commit_blocks_with_its_locks_held() -> None:
    assert {State.READY} == set(world(2, at="asked c", act=crash).states().values())


@pytest.mark.parametrize("point", POINTS)
def test_three_phase_commit_reaches_agreement_wherever_its_coordinator_dies(point: str) -> None:
    for seed in range(50):
        states = set(world(3, seed, at=point, act=crash).states().values())

        assert states in ({State.COMMITTED}, {State.ABORTED}), (seed, states)


def test_three_phase_commit_disagrees_when_the_participants_are_also_partitioned() -> None:
    states = world(3, at="pre-committed a", act=crash_and_part).states()

    assert {"a": State.COMMITTED, "b": State.ABORTED, "c": State.ABORTED} == states


def test_with_a_majority_rule_participants_agree_and_the_minority_waits() -> None:
    states = world(3, needs_majority=True, at="pre-committed a", act=crash_and_part).states()

    assert {"a": State.PRE_COMMITTED, "b": State.ABORTED, "c": State.ABORTED} == states


# --- on simulated nodes, which can restart and receive duplicates ---

ON_NODES = {
    "a missing vote aborts": ("2pc", "kill n3; propose n1 x; run 10; expect role aborted"),
    "a lost decision is requested again": ("2pc", "propose n1 x; deliver; deliver; drop; run 15; expect role committed"),
    "a restarted coordinator keeps its decision": (
        "2pc",
        "propose n1 x; deliver; deliver; drop; kill n1; run 30; expect role ready; restart n1; run 15; expect role committed",
    ),
    "a restarted participant asks for the decision": (
        "2pc",
        "propose n1 x; deliver; kill n3; settle; restart n3; expect role ready n3; run 15; expect role committed",
    ),
    "a duplicate does not undo a pre-commit": (
        "3pc",
        "propose n1 x; duplicate n1>n2; delay n1>n2#2; deliver; deliver; deliver; deliver n1>n2#1; expect role pre-committed",
    ),
    "a missing acknowledgement does not block": ("3pc", "propose n1 x; deliver; kill n3; run 8; expect role committed"),
    "a coordinator in the minority does not commit": (
        "3pc-majority",
        "propose n1 x; deliver; isolate n1; run 30; expect role aborted n2 n3; expect role pre-committed n1",
    ),
}


@pytest.mark.parametrize("name", ON_NODES)
def test_a_commit_protocol_survives_what_its_model_allows(name: str) -> None:
    protocol, commands = ON_NODES[name]

    assert "VIOLATION" not in Scenario(load(protocol)).run("\n".join(["cluster 3", *commands.split("; "), "----"]))
