"""Single-decree Paxos: its rules one by one, thousands of random runs, and an ablation of each safeguard. PMS, section 2."""

from dataclasses import dataclass

import pytest

from quorate.protocols.shared.quorum import majority
from quorate.protocols.textbook.paxos import (
    NO_BALLOT,
    Accept,
    Accepted,
    Acceptor,
    AcceptorState,
    Ballot,
    Learner,
    Prepare,
    Promise,
    Proposer,
    Refused,
)
from tests.deterministic.protocols.multipaxos.paxos_harness import InvariantViolation, Roles, run

ACCEPTORS = ("a1", "a2", "a3")
ONE, TWO, THREE = Ballot(1, 1), Ballot(1, 2), Ballot(2, 1)


# --- the acceptor ---


def test_a_promise_is_written_before_it_is_sent_and_carries_what_was_accepted() -> None:
    acceptor = Acceptor()
    acceptor.receive(Prepare(ONE))
    acceptor.receive(Accept(ONE, b"red"))
    answer = acceptor.receive(Prepare(TWO))

    assert AcceptorState(TWO, ONE, b"red") == answer.write
    assert Promise(TWO, ONE, b"red") == answer.reply


def test_nothing_older_than_the_promise_is_promised_or_accepted() -> None:
    acceptor = Acceptor(AcceptorState(TWO, NO_BALLOT, None))

    assert Refused(ONE, TWO) == acceptor.receive(Prepare(ONE)).reply
    assert Refused(ONE, TWO) == acceptor.receive(Accept(ONE, b"red")).reply
    assert AcceptorState(TWO, NO_BALLOT, None) == acceptor.state


def test_a_duplicate_request_gets_the_same_reply_and_writes_nothing() -> None:
    acceptor = Acceptor()
    for message in (Prepare(ONE), Accept(ONE, b"red")):
        first, second = acceptor.receive(message), acceptor.receive(message)

        assert first.write is not None
        assert second.write is None
        assert first.reply == second.reply


def test_an_accept_without_a_prepare_is_accepted_and_acts_as_a_promise() -> None:
    acceptor = Acceptor()
    acceptor.receive(Accept(TWO, b"red"))

    assert AcceptorState(TWO, TWO, b"red") == acceptor.state
    assert Refused(ONE, TWO) == acceptor.receive(Prepare(ONE)).reply


# --- the proposer ---


def test_the_value_accepted_in_the_highest_ballot_of_the_quorum_is_proposed() -> None:
    proposer = Proposer(1, ("a1", "a2", "a3", "a4", "a5"), b"mine", durable_round=4)
    ballot = proposer.begin().ballot
    assert proposer.receive("a1", Promise(ballot, ONE, b"old")) is None
    assert proposer.receive("a2", Promise(ballot, THREE, b"newer")) is None

    assert Accept(Ballot(5, 1), b"newer") == proposer.receive("a3", Promise(ballot, NO_BALLOT, None))


def test_duplicate_promises_and_promises_of_nonmembers_form_no_quorum() -> None:
    proposer = Proposer(1, ACCEPTORS, b"mine")
    promise = Promise(proposer.begin().ballot, NO_BALLOT, None)

    assert [None, None, None] == [proposer.receive(name, promise) for name in ("a1", "a1", "z9")]
    assert proposer.receive("a2", promise) is not None


def test_a_late_promise_does_not_change_the_value_of_the_ballot() -> None:
    proposer = Proposer(1, ACCEPTORS, b"mine", durable_round=4)
    ballot = proposer.begin().ballot
    proposer.receive("a1", Promise(ballot, NO_BALLOT, None))
    proposer.receive("a2", Promise(ballot, NO_BALLOT, None))

    assert proposer.receive("a3", Promise(ballot, ONE, b"old")) is None


def test_after_a_restart_a_proposer_begins_above_its_durable_round() -> None:
    before = Proposer(1, ACCEPTORS, b"mine")
    before.begin()

    assert Ballot(2, 1) == Proposer(1, ACCEPTORS, b"other", durable_round=before.round).begin().ballot


def test_promises_to_an_earlier_incarnation_are_ignored() -> None:
    before = Proposer(1, ACCEPTORS, b"mine")
    promise = Promise(before.begin().ballot, NO_BALLOT, None)
    after = Proposer(1, ACCEPTORS, b"other", durable_round=before.round)

    assert [None, None, None] == [after.receive(name, promise) for name in ACCEPTORS]


def test_a_refusal_lifts_the_next_ballot_above_what_was_promised() -> None:
    proposer = Proposer(1, ACCEPTORS, b"mine")
    ballot = proposer.begin().ballot

    assert Prepare(Ballot(8, 1)) == proposer.receive("a1", Refused(ballot, Ballot(7, 2)))


# --- the learner ---


def test_votes_of_different_ballots_are_not_added_up_even_for_one_value() -> None:
    learner = Learner(3)
    learner.receive("a1", Accepted(ONE, b"red"))
    learner.receive("a2", Accepted(THREE, b"red"))
    learner.receive("a2", Accepted(THREE, b"red"))

    assert learner.chosen is None


# --- random runs ---


@pytest.mark.parametrize("seeds", [range(1_000), pytest.param(range(1_000, 5_000), marks=pytest.mark.full)], ids=["few", "many"])
def test_random_runs_choose_one_value(seeds: range) -> None:
    rooms = [run(seed) for seed in seeds]

    assert sum(bool(harness.chosen) for harness in rooms) > 0.5 * len(seeds)
    assert sum(harness.learner.chosen is not None for harness in rooms) > 0.3 * len(seeds)


class AcceptsOldBallots(Acceptor):
    def _is_too_old(self, ballot: Ballot) -> bool:
        return False


class ProposesOwnValue(Proposer):
    def _value_to_propose(self) -> bytes:
        return self.value


class ProposesAnyAccepted(Proposer):
    def _value_to_propose(self) -> bytes:
        return next((promise.value for promise in self._promises.values() if promise.value is not None), self.value)


class HalfIsAQuorum(Proposer):
    def _is_quorum(self, count: int) -> bool:
        return count >= max(1, majority(len(self.acceptors)) - 1)


class AddsUpBallots(Learner):
    def receive(self, sender: str, message: Accepted) -> None:
        super().receive(sender, Accepted(NO_BALLOT, message.value))


@dataclass(frozen=True)
class Ablation:
    safeguard: str
    roles: Roles
    seen: str


ABLATIONS = [
    Ablation("acceptor state is durable before the answer", Roles(acceptors_persist=False), "chosen|votes twice|voted for"),
    Ablation("nothing below the promise is accepted", Roles(acceptor=AcceptsOldBallots), "forgets its promise|voted for|chosen"),
    Ablation("the value of the highest ballot is proposed", Roles(proposer=ProposesOwnValue), "voted for|chosen"),
    Ablation("of the highest, not of any", Roles(proposer=ProposesAnyAccepted), "voted for|chosen"),
    Ablation("quorums intersect", Roles(proposer=HalfIsAQuorum), "voted for|taken for chosen"),
    Ablation("a proposer's round is durable", Roles(rounds_persist=False), "two values in"),
    Ablation("votes count by ballot", Roles(learner=AddsUpBallots), "taken for chosen"),
]


@pytest.mark.full
@pytest.mark.parametrize("without", ABLATIONS, ids=lambda without: without.safeguard)
def test_without_the_safeguard_a_random_run_breaks_an_invariant(without: Ablation) -> None:
    def lives() -> None:
        for seed in range(2_000):
            run(seed, without.roles)

    with pytest.raises(AssertionError, match=without.seen):
        lives()


def test_the_harness_raises_on_an_invariant_violation() -> None:
    with pytest.raises(InvariantViolation):
        for seed in range(2_000):
            run(seed, Roles(proposer=ProposesOwnValue))
