"""Ablations of Raft's safeguards.

Each ablation overrides one method of `Rules`, and has a seed with which the standard random workload finds the resulting violation.

`Rules.commit_to_believe` has no ablation, because the removal of that safeguard cannot be detected. The conflict hint in a rejection makes
the leader's appends begin where the logs diverge. An accepted append therefore either truncates the conflicting entries or ends at the end
of the log, and the commit index never passes that point.

FOR TESTS ONLY: no node configuration can enable this code.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from quorate.protocols.core import Configuration, Entry, NodeId
from quorate.protocols.raft import Raft, Rules
from quorate.protocols.shared.log import Log
from quorate.testkit.engine_simulator.ablations import driver
from quorate.testkit.engine_simulator.ablations.driver import ForgetsToClip
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, LIVENESS_INVARIANTS, STALE, STALE_LEASE, AblationRow, make_row
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.committed_log import APPLIED_ONCE, COMMITTED_PREFIXES, REFUSED_IS_DEFINITE
from quorate.testkit.engine_simulator.invariants.exactly_once import EFFECT_ONCE, ENDS_BY_ENTRY, SAME_ANSWER, SAME_RESULT
from quorate.testkit.engine_simulator.world.world import CORE_ASSERTION


class VoteNotPersisted(Rules):
    def vote_to_persist(self, vote: NodeId) -> NodeId:
        return ""


class TermNotPersisted(Rules):
    def term_to_persist(self, term: int) -> int:
        return term - 1


class AcksBeforeSync(Rules):
    def acks_after_sync(self) -> bool:
        return False


class CountsItselfBeforeSync(Rules):
    def own_match(self, log: Log) -> int:
        return log.last


class LeadsBeforeItsVoteIsDurable(Rules):
    """Sends appends in a new term before that term is durable. This breaks the "Sends" rule of the engine interface."""

    def own_vote_counts(self, *, durable: bool) -> bool:
        return True


class StaleTermsAccepted(Rules):
    def is_stale(self, message_term: int, term: int) -> bool:
        return False


class VotesTwice(Rules):
    def may_grant(self, vote: NodeId, candidate: NodeId) -> bool:
        return True


class VotesForShortLogs(Rules):
    def is_up_to_date(self, theirs: tuple[int, int], ours: tuple[int, int]) -> bool:
        return True


class CountsDuplicateVotes(Rules):
    def count_votes(self, votes: Mapping[NodeId, int], configuration: Configuration) -> int:
        return sum(count for voter, count in votes.items() if voter in configuration.voters)


class CountsVotesOfAnyone(Rules):
    def count_votes(self, votes: Mapping[NodeId, int], configuration: Configuration) -> int:
        return len(votes)


class NoPreVote(Rules):
    def asks_before_campaigning(self) -> bool:
        return False

    def backs_off(self) -> bool:
        return False  # The backoff does not prevent the disruptions, but makes them too rare for a short run.


class NoPreVoteNorStickiness(Rules):
    def asks_before_campaigning(self) -> bool:
        return False

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        return False


class BreaksLeasePromises(Rules):
    def keeps_promise(self, now: int, promised_until: int) -> bool:
        return False

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        return False


class ForgetsPromisesAtStart(Rules):
    def promised_at_start(self, restarted: bool, promise_ticks: int) -> int:
        return 0


class NoCheckQuorum(Rules):
    def leaves_without_quorum(self, ticks_since_quorum: int, election_ticks: int) -> bool:
        return False


class GovernedByTheCommitted(Rules):
    def governing(self, configurations: Sequence[Configuration], commit: int) -> Configuration:
        return next(one for one in reversed(configurations) if one.index <= commit)


class TakesAppendsAnywhere(Rules):
    def previous_matches(self, log: Log, index: int, term: int) -> bool:
        return index <= log.last


class TruncatesMatchingSuffixes(Rules):
    def first_new(self, log: Log, entries: Sequence[Entry]) -> int:
        return 0


class CommitsOldTermsByCounting(Rules):
    def commits_by_counting(self, entry_term: int, term: int) -> bool:
        return True


class NoNoop(Rules):
    def opens_term_with_noop(self) -> bool:
        return False


class ReadsBeforeItsTermCommits(Rules):
    def may_read(self, commit: int, first_index: int) -> bool:
        return True


class ReadsByARoundUnderWay(Rules):
    def read_round(self, last_round: int) -> int:
        return last_round


class LeaseForEver(Rules):
    def lease_holds(self, now: int, lease_from: int, lease_ticks: int) -> bool:
        return True


class LeaseFromTheAnswer(Rules):
    def lease_start(self, sent_at: int, now: int) -> int:
        return now


class KeepsLeaseDuringHandOver(Rules):
    def drops_lease_before_hand_over(self) -> bool:
        return False


class TwoChangesAtOnce(Rules):
    def change_is_alone(self, latest: Configuration, commit: int) -> bool:
        return True


class ChangesBeforeOwnTerm(Rules):
    def own_term_committed(self, commit: int, first_index: int) -> bool:
        return True


class InstallsOldSnapshots(Rules):
    def may_install(self, snapshot_index: int, commit: int) -> bool:
        return True


class NoClip(Rules):
    log_type = ForgetsToClip


class AsksBeforeSync(Rules):
    def asks_after_sync(self) -> bool:
        return False


# Committing wrong entries violates many invariants. The seed determines which violation is detected first.
WRONG_LOG = (
    consensus.VOTE_DURABLE,
    consensus.ASKED_DURABLE,
    consensus.ELECTED,
    consensus.QUORUM_DURABLE,
    consensus.LEADER_COMPLETE,
    COMMITTED_PREFIXES,
    consensus.LOG_MATCHING,
    consensus.ONE_LEADER,
    consensus.MATCHING_KEPT,
    CORE_ASSERTION,
)

_row = partial(make_row, RAFT, Raft)

ROWS: tuple[AblationRow, ...] = (
    # Persistence
    _row(
        VoteNotPersisted,
        0,
        "thesis, figure 3.1",
        "a vote is durable before it is sent",
        consensus.ASKED_DURABLE,
        consensus.VOTE_DURABLE,
        consensus.ONE_VOTE,
        consensus.ONE_LEADER,
    ),
    _row(
        TermNotPersisted,
        0,
        "thesis, figure 3.1",
        "a term is durable before any message is sent in it",
        consensus.ASKED_DURABLE,
        consensus.VOTE_DURABLE,
        consensus.TERM_GROWS,
        consensus.ONE_VOTE,
        CORE_ASSERTION,
    ),
    _row(AcksBeforeSync, 0, "thesis 3.8", "entries are acknowledged only after they are durable", *WRONG_LOG),
    _row(CountsItselfBeforeSync, 0, "thesis 10.2.1", "the leader counts only the durable part of its own log", *WRONG_LOG),
    _row(
        LeadsBeforeItsVoteIsDurable,
        18,
        "interface: Sends",
        "a leader sends nothing until its term is durable",
        consensus.TERM_GROWS,
        consensus.ONE_VOTE,
        *WRONG_LOG,
    ),
    _row(
        AsksBeforeSync,
        0,
        "thesis 3.8",
        "a candidate requests votes only after its term, vote and log are durable",
        consensus.ONE_VOTE,
        *WRONG_LOG,
    ),
    _row(
        driver.SendsTooEarly,
        0,
        "interface: Sync",
        "messages that depend on a write are sent only after it is synced",
        consensus.ONE_VOTE,
        *WRONG_LOG,
    ),
    _row(driver.LetsEmptyBatchesOvertake, 0, "interface: Sync", "the messages of an empty batch wait for all earlier batches", *WRONG_LOG),
    _row(driver.TearsBatches, 10, "protocols/core", "a batch survives a crash entirely or not at all", *WRONG_LOG),
    _row(
        NoClip,
        95,
        "interface: Truncation (ABA)",
        "the sync of an overwritten batch does not mark newer entries as durable",
        consensus.DURABLE_TRUE,
    ),
    # Elections
    _row(StaleTermsAccepted, 5, "thesis, figure 3.1", "messages from older terms are ignored", *WRONG_LOG),
    _row(VotesTwice, 5, "thesis 3.4", "a node grants one vote per term, to the first candidate", consensus.ONE_VOTE, consensus.ONE_LEADER),
    _row(
        VotesForShortLogs, 2, "thesis 3.6.1", "a node votes only for a candidate whose log is at least as up to date as its own", *WRONG_LOG
    ),
    _row(CountsDuplicateVotes, 28, "thesis 3.4", "each voter is counted once", *WRONG_LOG),
    _row(CountsVotesOfAnyone, 67, "thesis 3.4, 4.1", "only votes from members are counted", *WRONG_LOG),
    # Replication
    _row(TakesAppendsAnywhere, 5, "thesis 3.5", "entries are accepted only if the preceding entry matches", *WRONG_LOG),
    _row(TruncatesMatchingSuffixes, 0, "thesis 3.5", "a matching suffix is never truncated", *WRONG_LOG),
    _row(
        CommitsOldTermsByCounting,
        0,
        "thesis 3.6.2",
        "only entries of the current term are committed by counting replicas",
        consensus.OWN_TERM,
    ),
    # Reads
    _row(ReadsBeforeItsTermCommits, 15, "thesis 6.4", "a leader serves reads only after committing an entry in its own term", *STALE),
    _row(ReadsByARoundUnderWay, 167, "thesis 6.4", "a read is confirmed by a heartbeat round that was sent after the read arrived", *STALE),
    _row(driver.AnswersBeforeApplying, 1, "thesis 6.4", "a read waits until its index is applied", *STALE),
    _row(LeaseForEver, 10, "thesis 6.4.1", "a lease expires", *STALE_LEASE),
    _row(LeaseFromTheAnswer, 152, "interface: Leases", "a lease starts when its heartbeat is sent", *STALE_LEASE),
    _row(BreaksLeasePromises, 12, "thesis 6.4.1", "a node does not vote while a lease that it granted may be in use", *STALE_LEASE),
    _row(ForgetsPromisesAtStart, 178, "interface: Leases", "a restarted voter grants no vote for one lease period", *STALE_LEASE),
    _row(KeepsLeaseDuringHandOver, 98, "interface: Leases", "the lease is dropped before a leadership transfer", *STALE_LEASE),
    _row(
        driver.FeedsBeforeTicking,
        725,
        "interface: Ticks",
        "a leader that resumes from a pause reads its clock before it serves reads",
        *STALE_LEASE,
    ),
    _row(driver.CountsOneTickATurn, 10, "interface: Ticks", "every elapsed tick counts against a lease", *STALE_LEASE),
    # Membership
    _row(
        GovernedByTheCommitted,
        2,
        "thesis 4.1",
        "a configuration takes effect as soon as it is appended, so no node campaigns with a superseded one",
        consensus.ONE_CHANGE,
        *WRONG_LOG,
    ),
    _row(TwoChangesAtOnce, 14, "thesis 4.1", "only one membership change is in progress at a time", consensus.ONE_CHANGE, *WRONG_LOG),
    _row(
        ChangesBeforeOwnTerm,
        7,
        "raft-dev 2015",
        "a leader changes the membership only after committing an entry in its own term",
        consensus.ONE_CHANGE,
        *WRONG_LOG,
    ),
    _row(driver.CountsWipedDisks, 3, "thesis 3.8", "a node with a wiped disk does not vote under its old name", *WRONG_LOG),
    # Snapshots
    _row(
        InstallsOldSnapshots,
        19,
        "thesis 5.1",
        "a snapshot older than the commit index is rejected",
        consensus.SNAPSHOT_STATE,
        *WRONG_LOG,
    ),
    _row(driver.FreezesAhead, 0, "interface: Sync", "a snapshot is taken only at a durable index", consensus.FROZEN_DURABLE),
    # Outcomes and sessions
    _row(
        driver.ResolvesByPosition,
        0,
        "interface: Outcomes",
        "a request is matched to its log entry by proposal ID",
        consensus.ANSWER_TRUE,
        consensus.REAL_TIME,
        SAME_ANSWER,
    ),
    _row(
        driver.ForgetsItsIncarnation,
        0,
        "interface: Outcomes",
        "proposal IDs are never reused",
        REFUSED_IS_DEFINITE,
        APPLIED_ONCE,
        consensus.ANSWER_TRUE,
        consensus.ONE_LEADER,
    ),
    _row(driver.AppliesEveryCopy, 0, "thesis 6.3", "a retried command takes effect once", EFFECT_ONCE, SAME_ANSWER),
    _row(driver.ForgetsTheMark, 21, "thesis 6.3", "a duplicate below the low-water mark is rejected", EFFECT_ONCE, SAME_ANSWER),
    _row(driver.SnapshotsWithoutSessions, 0, "thesis 6.3", "sessions are part of the snapshot", SAME_RESULT, ENDS_BY_ENTRY, EFFECT_ONCE),
    _row(driver.ExpiresByItsOwnClock, 4, "thesis 6.3", "a session expires only through a log entry", SAME_RESULT, ENDS_BY_ENTRY),
    # Liveness, checked against time limits in ticks
    _row(NoPreVote, 67, "thesis 9.6", "a node starts a new term only if a majority would vote for it", *LIVENESS_INVARIANTS, kind=LIVENESS),
    _row(
        NoPreVoteNorStickiness,
        1,
        "thesis 4.2.3",
        "a node that has recently heard from a leader does not help to depose it",
        *LIVENESS_INVARIANTS,
        kind=LIVENESS,
    ),
    _row(NoCheckQuorum, 38, "thesis 6.2", "a leader that cannot reach a quorum steps down", *LIVENESS_INVARIANTS, kind=LIVENESS),
    _row(NoNoop, 267, "thesis 6.4", "a new leader appends a no-op", *LIVENESS_INVARIANTS, kind=LIVENESS),
)
