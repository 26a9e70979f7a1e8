"""The table of Raft: every safeguard that can be taken out, and the seed of the ordinary random workload that misses it.

One rule has no row, `Rules.commit_to_believe`: nothing misses it, because a leader's appends begin where the logs part, as the hint of
the refusal says. An append that is taken in either truncates what differs or ends where the log ends, and no commit passes that.

Each rule is taken out by overriding one method of `Rules`.

FOR TESTS ONLY, as everything in this package: a node's configuration reaches none of it.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from quorate.protocols.core import Configuration, Entry, NodeId
from quorate.protocols.raft import Raft, Rules
from quorate.protocols.shared.log import Log
from quorate.testkit.engine_simulator.ablations import driver
from quorate.testkit.engine_simulator.ablations.driver import ForgetsToClip
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, STALE, STALE_LEASE, STANDSTILL, Row, make_row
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
    """Sends: appends leave under a term that this node created and may yet forget."""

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


# Once wrong entries are committed, many invariants break; which of them is detected first depends on the seed.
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

ROWS: tuple[Row, ...] = (
    # Persistence
    _row(
        VoteNotPersisted,
        0,
        "thesis, figure 3.1",
        "the vote is durable before it is given",
        consensus.ASKED_DURABLE,
        consensus.VOTE_DURABLE,
        consensus.ONE_VOTE,
        consensus.ONE_LEADER,
    ),
    _row(
        TermNotPersisted,
        0,
        "thesis, figure 3.1",
        "the term is durable before anything is said in it",
        consensus.ASKED_DURABLE,
        consensus.VOTE_DURABLE,
        consensus.TERM_GROWS,
        consensus.ONE_VOTE,
        CORE_ASSERTION,
    ),
    _row(AcksBeforeSync, 0, "thesis 3.8", "entries are acknowledged when they are durable", *WRONG_LOG),
    _row(CountsItselfBeforeSync, 0, "thesis 10.2.1", "the leader counts itself as far as its own log is durable", *WRONG_LOG),
    _row(
        LeadsBeforeItsVoteIsDurable,
        18,
        "rule Sends",
        "nothing leaves under a term that is not durable",
        consensus.TERM_GROWS,
        consensus.ONE_VOTE,
        *WRONG_LOG,
    ),
    _row(AsksBeforeSync, 0, "thesis 3.8", "a candidate asks when its term, vote and log are durable", consensus.ONE_VOTE, *WRONG_LOG),
    _row(driver.SendsTooEarly, 0, "rule Sync", "what is to leave after the sync waits for it", consensus.ONE_VOTE, *WRONG_LOG),
    _row(driver.LetsEmptyBatchesOvertake, 0, "rule Sync", "an empty batch's sends wait for the batches before it", *WRONG_LOG),
    _row(driver.TearsBatches, 10, "rule Atomic batches", "a batch survives a crash whole or not at all", *WRONG_LOG),
    _row(NoClip, 17, "rule Truncation (ABA)", "a sync vouches for no batch that was overwritten meanwhile", consensus.DURABLE_TRUE),
    # Elections
    _row(StaleTermsAccepted, 5, "thesis, figure 3.1", "a message of an older term is not acted upon", *WRONG_LOG),
    _row(VotesTwice, 4, "thesis 3.4", "one vote per term, first come, first served", consensus.ONE_VOTE, consensus.ONE_LEADER),
    _row(VotesForShortLogs, 2, "thesis 3.6.1", "votes go to logs at least as up to date", *WRONG_LOG),
    _row(CountsDuplicateVotes, 28, "thesis 3.4", "a vote is counted once per voter", *WRONG_LOG),
    _row(CountsVotesOfAnyone, 67, "thesis 3.4, 4.1", "only votes of members are counted", *WRONG_LOG),
    # Replication
    _row(TakesAppendsAnywhere, 5, "thesis 3.5", "entries are taken in only after the entry that they follow", *WRONG_LOG),
    _row(TruncatesMatchingSuffixes, 0, "thesis 3.5", "a suffix that matches is never truncated", *WRONG_LOG),
    _row(CommitsOldTermsByCounting, 0, "thesis 3.6.2", "only entries of the own term commit by counting", consensus.OWN_TERM),
    # Reads
    _row(ReadsBeforeItsTermCommits, 15, "thesis 6.4", "a leader reads only after committing in its own term", *STALE),
    _row(ReadsByARoundUnderWay, 167, "thesis 6.4", "a read is confirmed by a round sent after it arrived", *STALE),
    _row(driver.AnswersBeforeApplying, 1, "thesis 6.4", "a read waits until its index is applied", *STALE),
    _row(LeaseForEver, 10, "thesis 6.4.1", "a lease ends", *STALE_LEASE),
    _row(LeaseFromTheAnswer, 152, "rule Ticks", "a lease counts from when its heartbeat was sent", *STALE_LEASE),
    _row(BreaksLeasePromises, 12, "thesis 6.4.1", "no vote while a promised lease may be relied on", *STALE_LEASE),
    _row(ForgetsPromisesAtStart, 178, "rule Ticks", "a restarted voter grants nothing for one lease period", *STALE_LEASE),
    _row(KeepsLeaseDuringHandOver, 98, "rule Ticks", "the lease is dropped before a hand-over", *STALE_LEASE),
    _row(driver.FeedsBeforeTicking, 725, "rule Ticks", "a paused leader looks at its clock before it answers reads", *STALE_LEASE),
    _row(driver.CountsOneTickATurn, 10, "rule Ticks", "leases use every tick that elapsed", *STALE_LEASE),
    # Membership
    _row(
        GovernedByTheCommitted,
        2,
        "thesis 4.1",
        "a configuration is in force from its append on; nobody campaigns by one that its log has replaced",
        consensus.ONE_CHANGE,
        *WRONG_LOG,
    ),
    _row(TwoChangesAtOnce, 14, "thesis 4.1", "one change at a time", consensus.ONE_CHANGE, *WRONG_LOG),
    _row(ChangesBeforeOwnTerm, 7, "raft-dev 2015", "no change before an entry of the leader's own term", consensus.ONE_CHANGE, *WRONG_LOG),
    _row(driver.CountsWipedDisks, 3, "rule Durability", "a disk that was wiped does not vote under its old name", *WRONG_LOG),
    # Snapshots
    _row(InstallsOldSnapshots, 17, "rule Recovery", "a snapshot older than the commit is refused", consensus.SNAPSHOT_STATE, *WRONG_LOG),
    _row(driver.FreezesAhead, 0, "rule Sync", "a snapshot is frozen at a durable index only", consensus.FROZEN_DURABLE),
    # Outcomes and sessions
    _row(
        driver.ResolvesByPosition,
        0,
        "rule Outcomes",
        "a request is answered by the entry of its origin",
        consensus.ANSWER_TRUE,
        consensus.REAL_TIME,
        SAME_ANSWER,
    ),
    _row(
        driver.ForgetsItsIncarnation,
        0,
        "rule Outcomes",
        "origins are never used again",
        REFUSED_IS_DEFINITE,
        APPLIED_ONCE,
        consensus.ANSWER_TRUE,
        consensus.ONE_LEADER,
    ),
    _row(driver.AppliesEveryCopy, 0, "thesis 6.3", "a repeated command takes effect once", EFFECT_ONCE, SAME_ANSWER),
    _row(driver.ForgetsTheMark, 21, "thesis 6.3", "a copy below the low-water mark is refused", EFFECT_ONCE, SAME_ANSWER),
    _row(driver.SnapshotsWithoutSessions, 0, "thesis 6.3", "sessions are part of the snapshot", SAME_RESULT, ENDS_BY_ENTRY, EFFECT_ONCE),
    _row(driver.ExpiresByItsOwnClock, 4, "thesis 6.3", "a session ends only by an entry of the log", SAME_RESULT, ENDS_BY_ENTRY),
    # Liveness, by bounds in ticks
    _row(NoPreVote, 67, "thesis 9.6", "no new term before a majority would vote for it", *STANDSTILL, kind=LIVENESS),
    _row(NoPreVoteNorStickiness, 1, "thesis 4.2.3", "who hears a leader helps nobody to depose it", *STANDSTILL, kind=LIVENESS),
    _row(NoCheckQuorum, 38, "thesis 6.2", "a leader that reaches no quorum steps down", *STANDSTILL, kind=LIVENESS),
    _row(NoNoop, 263, "thesis 6.4", "a new leader appends a no-op", *STANDSTILL, kind=LIVENESS),
)
