"""Compares three-phase commit with two-phase commit in virtual time, without any servers.

Three participants have voted yes when their coordinator dies. With two phases, they hold their locks until the coordinator is restored.
With three phases, they reach a decision among themselves. If the network is also partitioned, however, they can decide differently. If only
a majority may decide, the minority is blocked again. This is why Quorate's transactions use a replicated log, with either two or three
phases.

    python scripts/transactions/three_phases.py
"""

from collections.abc import Callable

from quorate.protocols.textbook.commit_protocols import COORDINATOR, CommitSimulation

NAMES = "a", "b", "c"


def crash(world: CommitSimulation) -> None:
    world.crash(COORDINATOR)


def crash_and_partition(world: CommitSimulation) -> None:
    world.crash(COORDINATOR)
    world.after(10, lambda: world.part(["a"], ["b", "c"]))


def show(title: str, phases: int, point: str, act: Callable[[CommitSimulation], None], *, needs_majority: bool = False) -> None:
    """Runs one transaction and prints its events. The callback `act` runs when the coordinator reaches the step that is named
    in `point`.
    """
    world = CommitSimulation(NAMES, phases=phases, needs_majority=needs_majority)
    world.coordinator.on_point = lambda passed: act(world) if passed == point else None
    world.coordinator.begin()
    world.run(until_ms=400)
    states = world.states()
    print(f"\n{title}\n")
    print("\n".join(f"  {line}" for line in world.log))
    outcomes = {state for state in states.values() if state.is_final}
    waiting = [name for name, state in states.items() if not state.is_final]
    verdict = "they disagree" if len(outcomes) > 1 else f"blocked with locks held: {', '.join(waiting)}" if waiting else "all agree"
    print(f"  => {verdict}")


if __name__ == "__main__":
    show("Two phases, the coordinator dies after the votes", 2, "asked c", crash)
    show("Three phases, the coordinator dies after the votes", 3, "asked c", crash)
    show("Three phases, and a network partition separates a from the others", 3, "pre-committed a", crash_and_partition)
    show("The same, but only a majority may decide", 3, "pre-committed a", crash_and_partition, needs_majority=True)
