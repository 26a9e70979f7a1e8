"""Ablations of the safeguards that Fast Paxos adds to Multi-Paxos.

Each ablation overrides one method of `FastRules`, and has a seed with which the standard random workload finds the resulting violation.

FOR TESTS ONLY: no node configuration can enable this code.
"""

from collections.abc import Mapping
from functools import partial

from quorate.protocols.fastpaxos import FastPaxos, FastRules
from quorate.protocols.fastpaxos.votes import Value
from quorate.testkit.engine_simulator.ablations.row import AblationRow, make_row
from quorate.testkit.engine_simulator.engines.fastpaxos_view import FASTPAXOS
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.committed_log import APPLIED_ONCE, COMMITTED_PREFIXES, REFUSED_IS_DEFINITE
from quorate.testkit.engine_simulator.invariants.fastpaxos import (
    ANY_FIRST,
    CHOSEN_STAYS,
    FAST_QUORUM,
    ONE_VALUE,
    ONE_VOTE_PER_ORIGIN,
    VOTES_RISE,
    VOTES_SAFE,
    WINDOW,
)
from quorate.testkit.engine_simulator.world.world import CORE_ASSERTION


class MajorityAsFastQuorum(FastRules):
    def fast_quorum(self, count: int) -> int:
        return self.recovery_quorum(count)


class RecoversAlone(FastRules):
    """Starts recovery with only the coordinator's own votes, without waiting for a quorum."""

    def recovery_quorum(self, count: int) -> int:
        return 1


class PicksAnyValue(FastRules):
    """Picks the lowest value, regardless of which value may have been chosen."""

    def may_be_chosen(self, counts: Mapping[Value, int], reported: int, count: int) -> Value | None:
        return min(counts, default=None)


class StageNotPersisted(FastRules):
    def stage_to_persist(self, stage: int) -> int:
        return 0


class EntersAnyRound(FastRules):
    """Lets an acceptor enter a fast round even if the acceptor has closed that round or voted in it before a crash."""

    def may_enter(self, stage: int, promised: int) -> bool:
        return True


class VotesTwiceInASlot(FastRules):
    def next_slot(self, following: int, known: int) -> int:
        return max(following - 1, known + 1)


class VotesForAnOriginTwice(FastRules):
    def is_voted_for(self, *, voted: bool) -> bool:
        return False


class VotedBeforeSync(FastRules):
    def voted_after_sync(self) -> bool:
        return False


class AnyBeforeTakingOver(FastRules):
    """Starts a fast round that includes slots for which phase 1 reported votes, before the leader has proposed values for those slots."""

    def may_begin(self, opened: int, end: int) -> bool:
        return True


class BeginsAboveItsOwn(FastRules):
    """Ignores the votes that acceptors report above the leader's last slot."""

    def closes_at(self, reported: int, opened: int) -> int:
        return opened


class GivesAnOriginTwoSlots(FastRules):
    def wins_one_slot(self, void: bool) -> bool:
        return False


class ProposesAgainTooSoon(FastRules):
    def may_propose_again(self, commit: int, first: int) -> bool:
        return True


class ReadsWhatTheLeaderKnows(FastRules):
    def read_floor(self, commit: int, tail: int) -> int:
        return commit


class LeaseInFastRounds(FastRules):
    def lease_holds_in_fast_rounds(self) -> bool:
        return True


# A wrongly chosen value violates many invariants. The seed determines which violation is detected first.
WRONG = (
    ONE_VALUE,
    VOTES_RISE,
    VOTES_SAFE,
    CHOSEN_STAYS,
    FAST_QUORUM,
    ONE_VOTE_PER_ORIGIN,
    ANY_FIRST,
    WINDOW,
    consensus.QUORUM_DURABLE,
    COMMITTED_PREFIXES,
    APPLIED_ONCE,
    REFUSED_IS_DEFINITE,
    consensus.ANSWER_TRUE,
    consensus.REAL_TIME,
    consensus.VOTE_DURABLE,
    consensus.COMMIT_GROWS,
    CORE_ASSERTION,
)
STALE = (consensus.FRESH_READ, consensus.FRESH_LEASE_READ, consensus.REAL_TIME)

_row = partial(make_row, FASTPAXOS, FastPaxos)

ROWS: tuple[AblationRow, ...] = (
    # Quorums
    _row(MajorityAsFastQuorum, 0, "Fast Paxos 2.2", "a fast quorum is three quarters of the voters", *WRONG),
    _row(RecoversAlone, 1, "Fast Paxos 2.2", "recovery requires the votes of a classic quorum", *WRONG),
    # Voting
    _row(StageNotPersisted, 0, "Fast Paxos 2.2", "an acceptor persists the last fast round in which it may no longer vote", *WRONG),
    _row(
        EntersAnyRound,
        3,
        "Fast Paxos 2.2",
        "an acceptor does not vote in a fast round that it has closed or that began before its restart",
        *WRONG,
    ),
    _row(VotesTwiceInASlot, 0, "Fast Paxos 2.2", "an acceptor votes once per slot in each fast round", *WRONG),
    _row(VotesForAnOriginTwice, 0, "protocols/fastpaxos", "an acceptor votes for a proposal at most once in each fast round", *WRONG),
    _row(VotedBeforeSync, 1, "Fast Paxos 2.2", "a fast vote is reported only after it is durable", *WRONG),
    # The coordinator
    _row(
        AnyBeforeTakingOver,
        9,
        "Fast Paxos 2.2",
        "the Any message, which opens a fast round, covers only slots in which every value is safe",
        *WRONG,
    ),
    _row(BeginsAboveItsOwn, 2, "Fast Paxos 2.2", "a fast round is decided before the next one begins", *WRONG),
    _row(PicksAnyValue, 2, "Fast Paxos 2.2, O4", "recovery picks the value that a fast quorum may have chosen", *WRONG),
    # One slot per proposal
    _row(GivesAnOriginTwoSlots, 8, "protocols/fastpaxos", "a proposal is chosen in at most one slot", *WRONG),
    _row(ProposesAgainTooSoon, 0, "protocols/fastpaxos", "a value is proposed again only when it is known not to have been chosen", *WRONG),
    # Reads
    _row(ReadsWhatTheLeaderKnows, 8, "protocols/fastpaxos", "a read waits for slots that other nodes may have chosen", *STALE),
    _row(LeaseInFastRounds, 8, "protocols/fastpaxos", "leases are not used during fast rounds", *STALE),
)
