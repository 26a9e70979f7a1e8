"""The votes of Fast Paxos: the ordering of rounds and values, and the quorum sizes.

A round is (ballot, stage). The stage is the number of a fast round within its ballot. The ballot's classic round ranks above all of its
fast rounds. A slot that has a classic vote in a ballot therefore takes no further part in that ballot's fast rounds. Even stages are fast
rounds that the coordinator starts with an `Any` message. Each is followed by an odd stage, which is used for uncoordinated recovery from
collisions.

The Fast Quorum Requirement (Fast Paxos, section 2.2) says that any two fast quorums and any classic quorum have an acceptor in common.
Otherwise a coordinator that hears from only a classic quorum could find two values that a fast round may have chosen. If classic quorums
are majorities, the smallest fast quorums are three quarters of the acceptors.
"""

from functools import cache
from typing import NamedTuple

from quorate.protocols.core import FAST, FAST_ROUND, Entry, Kind, first_term
from quorate.protocols.shared.quorum import majority

CLASSIC = 1 << 32

Round = tuple[int, int]
"""A round, as (ballot, number of the round within the ballot)."""

Value = tuple[int, int]
"""The identity of a value within its slot, as (original ballot, proposal ID)."""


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
    """Returns the size of a classic quorum in a group of `count` acceptors. Such a quorum is needed to decide a classic round or to recover
    from a collision.
    """
    return majority(count)


@cache
def fast_quorum_size(count: int) -> int:
    """Returns the size of a fast quorum in a group of `count` acceptors, for example 3 of 3, 4 of 5, or 6 of 7."""
    needed = -(-3 * count // 4)
    assert intersect(count, classic_quorum_size(count), needed), count
    return needed


def intersect(count: int, classic: int, fast: int) -> bool:
    """Returns True if the given quorum sizes satisfy the Fast Quorum Requirement in a group of `count` acceptors."""
    two_classic = 2 * classic > count
    classic_and_fast = classic + fast > count
    classic_and_two_fast = classic + 2 * fast > 2 * count
    return two_classic and classic_and_fast and classic_and_two_fast
