"""The table of Multi-Paxos: every safeguard that can be taken out, and the seed of the ordinary random workload that misses it.

Each rule is taken out by overriding one method of `Rules`.

FOR TESTS ONLY, as everything in this package: a node's configuration reaches none of it.
"""

from collections.abc import Sequence
from functools import partial

from quorate.protocols.core import Configuration, Entry
from quorate.protocols.multipaxos import MultiPaxos, Rules
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, STALE, STANDSTILL, Row, make_row
from quorate.testkit.engine_simulator.engines.multipaxos_view import MULTIPAXOS
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.committed_log import APPLIED_ONCE, COMMITTED_PREFIXES, REFUSED_IS_DEFINITE
from quorate.testkit.engine_simulator.invariants.multipaxos import CHOSEN_STAYS, ONE_SLOT, ONE_VALUE, VOTES_RISE, VOTES_SAFE, WINDOW
from quorate.testkit.engine_simulator.world.world import CORE_ASSERTION


class BallotNotPersisted(Rules):
    """The disk is one round behind."""

    def ballot_to_persist(self, ballot: int) -> int:
        return max(0, ballot - (1 << 8))


class AcceptedBeforeSync(Rules):
    def accepted_after_sync(self) -> bool:
        return False


class CountsItselfBeforeSync(Rules):
    def own_vote_counts(self, *, durable: bool) -> bool:
        return True


class LeadsBeforeItsPromiseIsDurable(Rules):
    def own_promise_counts(self, *, durable: bool) -> bool:
        return True


class PromisesBelowAPromise(Rules):
    def may_promise(self, ballot: int, promised: int) -> bool:
        return True


class VotesBelowAPromise(Rules):
    def may_accept(self, ballot: int, promised: int) -> bool:
        return True


class HidesItsVotes(Rules):
    def reports_votes(self) -> bool:
        return False


class ReportsWhatItDropped(Rules):
    def can_report(self, first: int, base: int) -> bool:
        return True


class ProposesTheFirstReported(Rules):
    def outvotes(self, vote: Entry, known: Entry) -> bool:
        return False


class ProposesItsOwn(Rules):
    def proposes_reported(self) -> bool:
        return False


class CountsVotesOfAnyone(Rules):
    def is_chosen(self, acks: int, voters: int, needed: int) -> bool:
        return acks.bit_count() >= needed


class BelievesEveryCommit(Rules):
    def commit_to_believe(self, commit: int, upto: int) -> int:
        return commit


class GovernedAtOnce(Rules):
    """As if alpha were nothing: by the latest configuration below the slot, chosen or not."""

    def governing(self, configurations: Sequence[Configuration], slot: int, alpha: int) -> Configuration:
        return next((one for one in reversed(configurations) if one.index < slot), configurations[0])


class OpensEverySlot(Rules):
    def may_open(self, slot: int, commit: int, alpha: int) -> bool:
        return True


class LeadsUnprepared(Rules):
    """Its own promise is enough."""

    def prepared(self, counted: int, needed: int) -> bool:
        return True


class TwoChangesAtOnce(Rules):
    def change_is_alone(self, latest: Configuration, governed: int) -> bool:
        return True


class ReadsBeforeTakingOver(Rules):
    def may_read(self, commit: int, first_index: int) -> bool:
        return True


class BreaksLeasePromises(Rules):
    def keeps_promise(self, now: int, promised_until: int) -> bool:
        return False

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        return False


class NoAsking(Rules):
    def asks_before_preparing(self) -> bool:
        return False


class NoAskingNorStickiness(Rules):
    def asks_before_preparing(self) -> bool:
        return False

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        return False


# Once a wrong value was chosen, many invariants break; which of them is detected first depends on the seed.
WRONG = (
    ONE_VALUE,
    VOTES_RISE,
    VOTES_SAFE,
    CHOSEN_STAYS,
    ONE_SLOT,
    consensus.QUORUM_DURABLE,
    COMMITTED_PREFIXES,
    APPLIED_ONCE,
    REFUSED_IS_DEFINITE,
    consensus.ANSWER_TRUE,
    consensus.REAL_TIME,
    consensus.ONE_LEADER,
    CORE_ASSERTION,
)

_row = partial(make_row, MULTIPAXOS, MultiPaxos)

ROWS: tuple[Row, ...] = (
    # Persistence
    _row(
        BallotNotPersisted,
        2,
        "Made Simple 2.5",
        "the promised ballot is durable before it is promised",
        consensus.VOTE_DURABLE,
        consensus.TERM_GROWS,
        *WRONG,
    ),
    _row(AcceptedBeforeSync, 0, "Made Simple 2.5", "votes are acknowledged when they are durable", *WRONG),
    _row(CountsItselfBeforeSync, 0, "Made Simple 2.5", "the leader's own votes count when they are durable", *WRONG),
    _row(LeadsBeforeItsPromiseIsDurable, 30, "rule Sends", "nothing leaves under a ballot that is not durable", consensus.ONE_VOTE, *WRONG),
    # Phase 1
    _row(PromisesBelowAPromise, 0, "Made Simple, P1a", "nothing is promised below a promise", consensus.TERM_GROWS, *WRONG),
    _row(HidesItsVotes, 5, "Made Simple 2.2, phase 1b", "a promise reports every vote", *WRONG),
    _row(ReportsWhatItDropped, 5, "Made Simple 3", "no promise to one that lacks what is dropped here", *WRONG),
    _row(LeadsUnprepared, 2, "Made Simple 2.2", "a quorum promises before anything is proposed", *WRONG),
    _row(ProposesTheFirstReported, 99, "Made Simple, P2c", "of the reported values that of the highest ballot", *WRONG),
    _row(ProposesItsOwn, 0, "Made Simple, P2c", "what was reported is proposed again, before anything else", *WRONG),
    # Phase 2
    _row(VotesBelowAPromise, 14, "Made Simple, P1a", "no vote below a promise", consensus.TERM_GROWS, *WRONG),
    _row(CountsVotesOfAnyone, 8, "Made Simple 2.2", "only votes of acceptors count", *WRONG),
    _row(BelievesEveryCommit, 6, "Made Simple 2.3", "a learner believes only of its votes in that ballot", consensus.COMMIT_GROWS, *WRONG),
    # The window
    _row(GovernedAtOnce, 59, "Made Simple 3", "a configuration governs alpha slots after its own", *WRONG),
    _row(OpensEverySlot, 0, "Made Simple 3", "at most alpha slots are open", WINDOW, *WRONG),
    _row(TwoChangesAtOnce, 132, "package page", "one change at a time", consensus.ONE_CHANGE, *WRONG),
    # Reads
    _row(ReadsBeforeTakingOver, 30, "package page", "a leader reads only after choosing what it took over", *STALE),
    _row(BreaksLeasePromises, 2, "thesis 6.4.1", "no promise while another's lease may be relied on", consensus.ONE_LEASE, *STALE),
    # Liveness, by bounds in ticks
    _row(NoAsking, 27, "thesis 9.6", "no new ballot before a quorum would promise it", *STANDSTILL, kind=LIVENESS),
    _row(NoAskingNorStickiness, 5, "thesis 4.2.3", "who hears a leader deposes it not", *STANDSTILL, kind=LIVENESS),
)
