"""The votes of Fast Paxos: how their rounds and values compare, and how many of them form a quorum.

A round is (ballot, stage). The stages of one ballot are its fast rounds, in order, and after all of them its classic one: a slot that
got a classic vote in a ballot is in no fast round of that ballot any more. Even stages are fast rounds that the coordinator began with
Any; the odd one after each is the round in which acceptors recover from its collisions by themselves.

The Fast Quorum Requirement (Fast Paxos, section 2.2):
Any two fast quorums and any classic quorum have an acceptor in common: else two values could both look as if a fast round had chosen
them, to a coordinator that heard from a classic quorum only. With majorities as classic quorums the smallest fast ones are three quarters.
"""

from functools import cache
from typing import NamedTuple

from quorate.protocols.core import FAST, FAST_ROUND, Entry, Kind, first_term
from quorate.protocols.shared.quorum import majority

CLASSIC = 1 << 32

Round = tuple[int, int]
"""(ballot, stage)"""

Value = tuple[int, int]
"""(ballot of its birth, origin): in its slot that names a value."""


class Vote(NamedTuple):
    """One acceptor's vote in one slot."""

    round: Round
    value: Value


def fast_vote(slot: int, ballot: int, stage: int, origin: int, data: bytes) -> Entry:
    return Entry(slot, ballot, origin, Kind.COMMAND | FAST, FAST_ROUND.pack(stage) + data)


def stage_of(entry: Entry) -> int:
    return int(FAST_ROUND.unpack_from(entry.data)[0]) if entry.kind & FAST else CLASSIC


def vote_of(entry: Entry) -> Vote:
    return Vote((entry.term, stage_of(entry)), (first_term(entry), entry.origin))


def classic_quorum_size(count: int) -> int:
    """How many of `count` acceptors decide a classic round, and answer a recovery."""
    return majority(count)


@cache
def fast_quorum_size(count: int) -> int:
    """How many of `count` acceptors decide a fast round: 3 of 3, 4 of 5, 6 of 7."""
    needed = -(-3 * count // 4)
    assert intersect(count, classic_quorum_size(count), needed), count
    return needed


def intersect(count: int, classic: int, fast: int) -> bool:
    """Whether quorums of these sizes meet as they must, among `count` acceptors, however they are chosen."""
    two_classic = 2 * classic > count
    classic_and_fast = classic + fast > count
    classic_and_two_fast = classic + 2 * fast > 2 * count
    return two_classic and classic_and_fast and classic_and_two_fast
