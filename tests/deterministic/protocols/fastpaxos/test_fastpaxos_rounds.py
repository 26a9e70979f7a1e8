"""Fast Paxos: its quorums, what may be picked from votes, and what an acceptor votes for. Lamport, "Fast Paxos" (2006)."""

from dataclasses import replace
from random import Random

import pytest

from quorate.protocols.core import FAST, Configuration, Entry, InvalidMessage, Kind, Member, Message, origin
from quorate.protocols.fastpaxos import FastPaxos, FastPaxosOptions, FastPromised, FastRules, fastpaxos
from quorate.protocols.fastpaxos.messages import Any, Close, Closed, FastHeartbeatReply, Values, Voted
from quorate.protocols.fastpaxos.picking import pick
from quorate.protocols.fastpaxos.votes import CLASSIC, Value, Vote, classic_quorum_size, fast_quorum_size, fast_vote, intersect
from quorate.protocols.multipaxos.messages import Accept, Heartbeat
from quorate.protocols.shared.log import pack, unpack

MEMBERS = Configuration(tuple(Member(f"n{number}", number) for number in range(1, 4)))
OPTIONS = FastPaxosOptions(election_ticks=20, heartbeat_ticks=2, lease_ticks=5, alpha=8, fast_window=8)
BALLOT = 257
"""The first ballot of n1."""
V, W, X = origin(2, 1, 1), origin(3, 1, 1), origin(3, 1, 2)


def acceptor(promise: FastPromised | None = None, options: FastPaxosOptions = OPTIONS) -> FastPaxos:
    return fastpaxos("n2", MEMBERS, options, Random(1), 1, promise, None, [])


def value(origin: int, data: bytes = b"x") -> Entry:
    return Entry(0, BALLOT, origin, Kind.COMMAND, data)


def values(*origins: int, stage: int = 2, first: int = 1) -> Values:
    return Values(BALLOT, stage, first, 100, pack([value(one) for one in origins]))


def sent_to_leader(core: FastPaxos) -> list[Message]:
    """Returns the messages that the core sends to n1 once its batch is durable."""
    effects = core.take()
    if effects is None:
        return []
    core.synced(effects.serial)
    return [send.message for send in effects.sends_after_sync if send.to == "n1"]


# --- quorums (2.2) ---


def test_fast_quorums_are_three_quarters() -> None:
    assert [1, 2, 3, 3, 4, 5, 6] == [fast_quorum_size(count) for count in range(1, 8)]


@pytest.mark.parametrize("count", range(1, 60))
def test_two_fast_quorums_and_a_classic_one_intersect_and_smaller_ones_would_not(count: int) -> None:
    assert intersect(count, classic_quorum_size(count), fast_quorum_size(count))
    assert not intersect(count, classic_quorum_size(count), fast_quorum_size(count) - 1)


# --- picking (2.2, O4) ---

ROUND = (BALLOT, 2)
NOWHERE: set[int] = set()


def fast_votes(*slots_of: dict[int, int]) -> dict[str, dict[int, Vote]]:
    """Builds the votes of one fast round from the origin that each acceptor voted for in each slot."""
    return {f"n{at}": {slot: Vote(ROUND, (BALLOT, one)) for slot, one in slots.items()} for at, slots in enumerate(slots_of, 1)}


def picked(reports: dict[str, dict[int, Vote]], count: int, last: int = 1, taken: set[int] = NOWHERE) -> dict[int, Value]:
    return pick(range(1, last + 1), reports, count, taken, FastRules())


def test_a_value_that_a_fast_quorum_may_have_chosen_is_picked() -> None:
    """Of five acceptors three answer; the other two may have voted as n1 and n2 did, and four are a fast quorum."""
    assert {1: (BALLOT, W)} == picked(fast_votes({1: W}, {1: W}, {1: V}), 5)


def test_votes_of_a_lower_round_are_not_picked() -> None:
    reports = fast_votes({1: V}, {1: V}, {})
    reports["n3"] = {1: Vote((BALLOT, CLASSIC), (BALLOT, W))}

    assert {1: (BALLOT, W)} == picked(reports, 5)


def test_after_a_collision_each_value_gets_the_slot_where_most_voted_for_it() -> None:
    reports = fast_votes({1: V, 2: W}, {1: W, 2: V}, {1: V, 2: W})

    assert {1: (BALLOT, V), 2: (BALLOT, W)} == picked(reports, 3, last=2)


def test_a_value_that_may_win_elsewhere_is_not_taken_freely() -> None:
    """With seven acceptors, a fast quorum is six. Each of four values with one vote could still get the votes of the six others."""
    assert {} == picked(fast_votes({1: 11}, {1: 12}, {1: 13}, {1: 14}), 7)


def test_an_origin_that_has_a_slot_gets_no_other() -> None:
    assert {} == picked(fast_votes({1: V}, {1: V}), 3, taken={V})


def test_the_higher_round_wins_for_an_origin_in_two_slots() -> None:
    reports = fast_votes({1: V}, {1: V})
    reports["n2"][2] = Vote((BALLOT + 256, CLASSIC), (BALLOT + 256, V))

    assert {2: (BALLOT + 256, V)} == picked(reports, 3, last=2)


# --- acceptors ---


def test_values_get_slots_in_order_of_arrival_and_each_origin_one() -> None:
    core = acceptor()
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(W))
    core.receive("n1", values(V, W))

    assert [Voted(BALLOT, 2, 1, (W, V))] == sent_to_leader(core)


def test_a_value_beyond_the_window_gets_a_slot_when_the_window_advances() -> None:
    core = acceptor(options=replace(OPTIONS, fast_window=2))
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(W, V, X))
    first = sent_to_leader(core)
    core.receive("n1", Voted(BALLOT, 2, 1, (W,)))
    core.receive("n3", Voted(BALLOT, 2, 1, (W,)))

    assert ([Voted(BALLOT, 2, 1, (W, V))], [Voted(BALLOT, 2, 3, (X,))]) == (first, sent_to_leader(core))


def test_an_acceptor_does_not_vote_before_the_any_message() -> None:
    core = acceptor()
    core.receive("n3", values(W))

    assert [] == sent_to_leader(core)


def test_a_proposed_value_implies_the_any_message() -> None:
    core = acceptor(FastPromised(BALLOT, 0, 2, 0))
    core.receive("n3", values(W))

    assert [Voted(BALLOT, 2, 1, (W,))] == sent_to_leader(core)


def test_a_closed_round_gets_no_more_votes_and_its_earlier_votes_are_reported() -> None:
    core = acceptor()
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(W))
    sent_to_leader(core)
    core.receive("n1", Close(BALLOT, 2, 1))
    core.receive("n3", values(V))
    (report,) = sent_to_leader(core)

    assert isinstance(report, Closed)
    assert [(1, W)] == [(entry.index, entry.origin) for entry in unpack(report.votes)]
    assert 1 == core.state.log.last


@pytest.mark.parametrize(("message", "stage", "answer"), [(values(V, stage=4), 4, Voted), (Close(BALLOT, 2, 1), 3, Closed)])
def test_votes_and_reports_wait_for_the_sync_of_a_round_number_but_heartbeat_replies_do_not(message, stage, answer) -> None:
    core = acceptor()
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    sent_to_leader(core)
    core.receive("n1", message)
    core.receive("n1", Heartbeat(ballot=BALLOT, commit=0, round=1, number=2))
    effects = core.take()
    assert stage == effects.promise.stage
    assert {FastHeartbeatReply} == {type(send.message) for send in effects.sends}
    assert {answer} == {type(send.message) for send in effects.sends_after_sync}


def test_after_a_restart_there_is_no_vote_in_the_same_fast_round() -> None:
    core = acceptor(FastPromised(BALLOT, 0, 2, 2))
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(V))

    assert [] == sent_to_leader(core)

    core.receive("n1", Any(BALLOT, 4, 1, 100))
    core.receive("n3", values(V, stage=4))

    assert [Voted(BALLOT, 4, 1, (V,))] == sent_to_leader(core)


def test_a_classic_vote_is_not_replaced_by_one_of_a_fast_round_of_its_ballot() -> None:
    """Seed 203: an acceptor had recovered by itself in a slot for which the leader's proposal had come in the same turn."""
    core = acceptor()
    core.receive("n1", Accept(BALLOT, 0, 1, pack([Entry(1, BALLOT, V, Kind.COMMAND, b"x")])))
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(W))
    sent_to_leader(core)
    votes = [(entry.index, entry.origin, bool(entry.kind & FAST)) for entry in core.state.log.entries]

    assert [(1, V, False), (2, W, True)] == votes


def test_a_value_proposed_by_the_coordinator_gets_no_additional_fast_vote() -> None:
    """The value arrived late, and the acceptor was a slot ahead of the others from then on."""
    core = acceptor()
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n1", Accept(BALLOT, 0, 1, pack([Entry(1, BALLOT, V, Kind.COMMAND, b"x")])))
    sent_to_leader(core)
    core.receive("n3", values(V, W))

    assert [Voted(BALLOT, 2, 2, (W,))] == sent_to_leader(core)


def test_a_recovery_vote_is_not_replaced_by_a_vote_of_the_preceding_fast_round() -> None:
    """Seed 1797606580425: an acceptor that was a slot behind recovered in the slot that it would have given next."""
    core = acceptor(options=replace(OPTIONS, uncoordinated=True))
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(V))
    sent_to_leader(core)
    core.receive("n1", Voted(BALLOT, 2, 1, (W, V)))
    core.receive("n3", Voted(BALLOT, 2, 1, (X, W)))
    recovered, tail = sent_to_leader(core), core.voting.tail
    core.receive("n3", values(X))

    assert ([Voted(BALLOT, 3, 2, (V,))], (2, 2)) == (recovered, tail)
    assert [Voted(BALLOT, 2, 3, (X,))] == sent_to_leader(core)


def test_a_lagging_acceptor_recovers_only_within_its_window() -> None:
    """Seed 50003698: others had voted there, because they knew of one more chosen slot."""
    core = acceptor(options=replace(OPTIONS, uncoordinated=True, fast_window=1))
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    core.receive("n3", values(V))
    sent_to_leader(core)
    core.receive("n1", Voted(BALLOT, 2, 1, (W, V)))
    core.receive("n3", Voted(BALLOT, 2, 1, (X, W)))
    behind = sent_to_leader(core)
    core.receive("n1", Accept(BALLOT, 1, 1, pack([Entry(1, BALLOT, W, Kind.COMMAND, b"x")])))

    assert [] == behind
    assert Voted(BALLOT, 3, 2, (V,)) in sent_to_leader(core)


def test_vote_progress_is_reported_although_an_earlier_incarnation_voted_in_the_same_round() -> None:
    """Seed 1797608456776: the leader assumed that nothing had been voted for, and answered a read from before an acknowledged write."""
    earlier = fast_vote(1, BALLOT, 2, V, b"x")
    core = fastpaxos("n2", MEMBERS, OPTIONS, Random(1), 2, FastPromised(BALLOT, 0, 2, 2), None, [earlier])
    kept = core.voting.tail
    core.receive("n1", Any(BALLOT + 256, 2, 1, 100))
    core.receive("n3", Values(BALLOT + 256, 2, 1, 100, pack([value(W), value(X)])))

    assert ((2, 1), (2, 2)) == (kept, core.voting.tail)


@pytest.mark.parametrize("values", [b"cut", pack([Entry(0, BALLOT, 0, Kind.NOOP, b"")])], ids=["cut", "without an origin"])
def test_invalid_values_are_refused_and_change_nothing(values: bytes) -> None:
    core = acceptor()
    core.receive("n1", Any(BALLOT, 2, 1, 100))
    sent_to_leader(core)
    with pytest.raises(InvalidMessage):
        core.receive("n3", Values(BALLOT, 2, 1, 100, values))

    assert 0 == core.state.log.last


# --- bad input ---


def test_contradictory_options_are_refused() -> None:
    with pytest.raises(ValueError, match=r"fast_window \(9\) must not exceed alpha \(8\)"):
        FastPaxosOptions(alpha=8, fast_window=9)


def test_the_log_of_another_engine_is_refused() -> None:
    with pytest.raises(TypeError, match="this log was written by another engine: its hard state has type Accept"):
        fastpaxos("n1", MEMBERS, OPTIONS, Random(1), 1, Accept(1, 1, 1, b""), None, [])
