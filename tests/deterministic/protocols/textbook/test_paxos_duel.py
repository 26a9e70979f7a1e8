"""Two proposers that preempt each other forever, and the two remedies (PMS, section 2.4). paxos_duel.txt is their transcript.

QUORATE_REWRITE=1 regenerates the file. The schedule is the worst case for eager proposers: each phase 1 ends just before the other
proposer's phase 2 arrives.
"""

import os
from pathlib import Path
from random import Random

from tests.deterministic.protocols.multipaxos.paxos_harness import Frame, PaxosHarness

FILE = Path(__file__).parent / "paxos_duel.txt"


class Duel:
    """Two alternating proposers, of which `first` begins.

    In each `turn`, a proposer's delayed accept arrives, and it processes the replies up to the end of its next phase 1. Its following
    messages stay in flight until its next turn.
    """

    def __init__(self, title: str, *, seed: int | None = None) -> None:
        self.harness = PaxosHarness(3, 2, patience=lambda name: None if seed is None else Random(f"{seed}/{name}"))
        self.lines = [f"# {title}"]

    def first(self, name: str) -> None:
        self.harness.begin(name)
        self._speak(name)
        self._hear(name)

    def turn(self, name: str) -> None:
        self.harness.tick(name)
        for _ in range(2):
            self._speak(name)
            self._hear(name)

    def _speak(self, name: str) -> None:
        self._deliver([frame for frame in self.harness.under_way if frame.source == name])

    def _hear(self, name: str) -> None:
        self._deliver([frame for frame in self.harness.under_way if frame.destination in (name, "l")])

    def _deliver(self, frames: list[Frame]) -> None:
        for frame in frames:
            self.harness.under_way.remove(frame)
            self.lines.append(str(frame))
            self.harness.deliver(frame)

    @property
    def over(self) -> bool:
        return self.harness.learner.chosen is not None


def duel(title: str, turns_max: int, *, seed: int | None = None) -> Duel:
    """Starts both proposers. Without a seed, a refused proposer starts its next ballot at once. With a seed, it backs off randomly."""
    made = Duel(title, seed=seed)
    made.first("p1")
    made.first("p2")
    for turn in range(turns_max):
        made.turn(("p1", "p2")[turn % 2])
        if made.over:
            break
    return made


def eager(turns_max: int) -> Duel:
    return duel("Eager proposers duel: every accept comes just after the other's prepare.", turns_max)


def patient(seed: int) -> Duel:
    return duel("Patient proposers: a random wait after a refusal lets one of them through.", 200, seed=seed)


def distinguished() -> Duel:
    """Only p1 begins ballots; p2 hands its clients' values to p1."""
    made = Duel("One distinguished proposer: two phases, and it is done.")
    made.first("p1")
    made.turn("p1")
    return made


def test_eager_proposers_livelock() -> None:
    made = eager(1_000)

    assert not made.over
    assert {} == made.harness.votes
    assert [1000, 1001] == list(made.harness.rounds.values())


def test_a_random_backoff_ends_every_duel() -> None:
    assert all(patient(seed).over for seed in range(1_000))


def test_a_distinguished_proposer_needs_two_phases() -> None:
    made = distinguished()

    assert made.harness.learner.chosen == b"v1.0"
    # To and from each acceptor prepare, promise, accept, accepted; and accepted to the learner.
    assert 3 * 5 == len(made.lines) - 1


def test_the_duel_matches_its_recorded_transcript() -> None:
    given = "\n".join("\n".join([*made.lines, ""]) for made in (eager(4), patient(1), distinguished()))
    if os.environ.get("QUORATE_REWRITE"):
        FILE.write_text(given)

    assert FILE.read_text() == given
