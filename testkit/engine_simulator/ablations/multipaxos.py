"""Ablations of the safeguards of Multi-Paxos.

Each ablation overrides one method of `Rules`, and has a seed with which the standard random workload finds the resulting violation.

FOR TESTS ONLY: no node configuration can enable this code.
"""

from collections.abc import Sequence
from functools import partial

from quorate.protocols.core import Configuration, Entry
from quorate.protocols.multipaxos import MultiPaxos, Rules
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, LIVENESS_INVARIANTS, STALE, AblationRow, make_row
from quorate.testkit.engine_simulator.engines.multipaxos_view import MULTIPAXOS
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.committed_log import APPLIED_ONCE, COMMITTED_PREFIXES, REFUSED_IS_DEFINITE
from quorate.testkit.engine_simulator.invariants.multipaxos import CHOSEN_STAYS, ONE_SLOT, ONE_VALUE, VOTES_RISE, VOTES_SAFE, WINDOW
from quorate.testkit.engine_simulator.world.world import CORE_ASSERTION


class BallotNotPersisted(Rules):
    """Persists a ballot that is one round behind the promised one."""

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
    """Uses the latest configuration before the slot, even if that configuration is not chosen yet, instead of waiting `alpha` slots."""

    def governing(self, configurations: Sequence[Configuration], slot: int, alpha: int) -> Configuration:
        return next((one for one in reversed(configurations) if one.index < slot), configurations[0])


class OpensEverySlot(Rules):
    def may_open(self, slot: int, commit: int, alpha: int) -> bool:
        return True


class LeadsUnprepared(Rules):
    """Treats the proposer's own promise as a quorum."""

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
    def uses_pre_vote(self) -> bool:
        return False

    def backs_off(self) -> bool:
        return False  # The backoff does not prevent the disruptions, but makes them too rare for a short run.


class NoAskingNorStickiness(Rules):
    def uses_pre_vote(self) -> bool:
        return False

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        return False


# A wrongly chosen value violates many invariants. The seed determines which violation is detected first.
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

ROWS: tuple[AblationRow, ...] = (
    # Persistence
    _row(
        BallotNotPersisted,
        2,
        "Paxos Made Simple 2.5",
        "a ballot is durable before the promise is sent",
        consensus.VOTE_DURABLE,
        consensus.TERM_GROWS,
        *WRONG,
    ),
    _row(AcceptedBeforeSync, 0, "Paxos Made Simple 2.5", "votes are acknowledged only after they are durable", *WRONG),
    _row(CountsItselfBeforeSync, 0, "Paxos Made Simple 2.5", "the leader counts its own votes only after they are durable", *WRONG),
    _row(
        LeadsBeforeItsPromiseIsDurable,
        30,
        "interface: Sends",
        "a leader sends nothing until its ballot is durable",
        consensus.ONE_VOTE,
        *WRONG,
    ),
    # Phase 1
    _row(
        PromisesBelowAPromise,
        5,
        "Paxos Made Simple, P1a",
        "an acceptor never promises a ballot below an earlier promise",
        consensus.TERM_GROWS,
        *WRONG,
    ),
    _row(HidesItsVotes, 6, "Paxos Made Simple 2.2, phase 1b", "a promise reports every vote", *WRONG),
    _row(
        ReportsWhatItDropped,
        17,
        "Paxos Made Simple 3",
        "an acceptor makes no promise to a proposer that lacks slots which the acceptor has compacted",
        *WRONG,
    ),
    _row(LeadsUnprepared, 2, "Paxos Made Simple 2.2", "a leader proposes only after a quorum has promised", *WRONG),
    _row(ProposesTheFirstReported, 99, "Paxos Made Simple, P2c", "the leader proposes the reported value with the highest ballot", *WRONG),
    _row(ProposesItsOwn, 0, "Paxos Made Simple, P2c", "reported values are proposed again before any new value", *WRONG),
    # Phase 2
    _row(
        VotesBelowAPromise,
        14,
        "Paxos Made Simple, P1a",
        "an acceptor never votes in a ballot below its promise",
        consensus.TERM_GROWS,
        *WRONG,
    ),
    _row(CountsVotesOfAnyone, 8, "Paxos Made Simple 2.2", "only votes from acceptors are counted", *WRONG),
    _row(
        BelievesEveryCommit,
        36,
        "Paxos Made Simple 2.3",
        "a learner applies a commit index only to its votes in the same ballot",
        consensus.COMMIT_GROWS,
        *WRONG,
    ),
    # The window of open slots
    _row(GovernedAtOnce, 59, "Paxos Made Simple 3", "a configuration takes effect alpha slots after its own slot", *WRONG),
    _row(OpensEverySlot, 0, "Paxos Made Simple 3", "at most alpha slots are open", WINDOW, *WRONG),
    _row(
        TwoChangesAtOnce, 132, "protocols/multipaxos", "only one membership change is in progress at a time", consensus.ONE_CHANGE, *WRONG
    ),
    # Reads
    _row(
        ReadsBeforeTakingOver,
        30,
        "protocols/multipaxos",
        "a new leader serves reads only after the slots that it inherited are chosen",
        *STALE,
    ),
    _row(
        BreaksLeasePromises,
        2,
        "thesis 6.4.1",
        "an acceptor makes no promise while another node's lease may be in use",
        consensus.ONE_LEASE,
        *STALE,
    ),
    # Liveness, checked against time limits in ticks
    _row(NoAsking, 27, "thesis 9.6", "a node starts a new ballot only if a quorum would promise it", *LIVENESS_INVARIANTS, kind=LIVENESS),
    _row(
        NoAskingNorStickiness,
        32,
        "thesis 4.2.3",
        "a node that has recently heard from a leader does not help to depose it",
        *LIVENESS_INVARIANTS,
        kind=LIVENESS,
    ),
)
