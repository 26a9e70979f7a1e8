"""Ablations of KRaft's safeguards.

Each ablation overrides one method of `Rules`, and has a seed with which the standard random workload finds the resulting violation. The
table includes the safeguards that KRaft shares with Raft. The ablations of the driver, the disk and the session layer are in Raft's table.

FOR TESTS ONLY: no node configuration can enable this code.
"""

from quorate.protocols.kraft import KRaft, Rules
from quorate.protocols.shared.log import Log
from quorate.protocols.shared.voting.rules import TermRules
from quorate.testkit.engine_simulator.ablations import raft as shared
from quorate.testkit.engine_simulator.ablations.raft import WRONG_LOG
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, LIVENESS_INVARIANTS, SAFETY, STALE, STALE_LEASE, AblationRow, make_row
from quorate.testkit.engine_simulator.engines.kraft_view import KRAFT
from quorate.testkit.engine_simulator.invariants.consensus import ONE_CHANGE, ONE_VOTE, OWN_TERM, SNAPSHOT_STATE, TERM_GROWS


def as_in_raft(broken: type[TermRules]) -> type[Rules]:
    """Converts a Raft ablation (`broken`) into a KRaft `Rules` class with the same overrides. The ablation may override only methods that
    both engines share.
    """
    overridden = {name: value for name, value in vars(broken).items() if not name.startswith("_")}
    assert overridden.keys() <= set(dir(TermRules)), broken
    return type(broken.__name__, (Rules,), overridden)


class AcknowledgesBeforeSync(Rules):
    def acknowledged(self, log: Log) -> int:
        return log.last


class CountsDivergingOffsets(Rules):
    def counts_offset(self, *, meets: bool) -> bool:
        return True


class FetchesAnywhere(Rules):
    def meets(self, log: Log, offset: int, epoch: int) -> bool:
        return log.base <= offset <= log.last


class TakesLateRecords(Rules):
    def continues(self, log: Log, offset: int) -> bool:
        return True


class ActsOnLateDivergence(Rules):
    def concerns(self, log: Log, offset: int, epoch: int) -> bool:
        return True


class TruncatesToTheEndThere(Rules):
    def truncation_point(self, log: Log, diverging_epoch: int, end_offset: int) -> int:
        return end_offset


class TruncatesToTheEpochThere(Rules):
    """Truncates the log to the first local entry of the diverging epoch, and so removes more entries than necessary."""

    def truncation_point(self, log: Log, diverging_epoch: int, end_offset: int) -> int:
        return log.last_at_most(diverging_epoch - 1, end_offset)


def _row(broken: type[TermRules], seed: int | None, source: str, safeguard: str, *invariants: str, kind: str = SAFETY) -> AblationRow:
    rules = broken if issubclass(broken, Rules) else as_in_raft(broken)
    return make_row(KRAFT, KRaft, rules, seed, source, safeguard, *invariants, kind=kind)


ROWS: tuple[AblationRow, ...] = (
    # Fetching
    _row(AcknowledgesBeforeSync, 0, "KIP-595", "a fetch acknowledges only durable records", *WRONG_LOG),
    _row(CountsDivergingOffsets, 4, "KIP-595", "the leader does not count a fetch offset that diverges from its log", *WRONG_LOG),
    _row(FetchesAnywhere, 14, "KIP-595", "records are sent only from a position at which both logs match", *WRONG_LOG),
    _row(TakesLateRecords, 0, "KIP-595", "records are accepted only at the end of the log", *WRONG_LOG),
    _row(ActsOnLateDivergence, 657, "KIP-595", "a stale divergence response does not truncate the log", *WRONG_LOG),
    _row(TruncatesToTheEpochThere, 4, "KIP-595", "matching records are never truncated", *WRONG_LOG),
    _row(
        TruncatesToTheEndThere,
        33,
        "KIP-595",
        "the log is truncated to the last offset of the diverging epoch that both logs hold",
        *LIVENESS_INVARIANTS,
        kind=LIVENESS,
    ),
    # Elections
    _row(shared.VoteNotPersisted, 0, "KIP-595", "a vote is durable before it is sent", ONE_VOTE, *WRONG_LOG),
    _row(shared.TermNotPersisted, 0, "KIP-595", "an epoch is durable before any message is sent in it", TERM_GROWS, ONE_VOTE, *WRONG_LOG),
    _row(
        shared.LeadsBeforeItsVoteIsDurable,
        18,
        "interface: Sends",
        "a leader sends nothing until its epoch is durable",
        TERM_GROWS,
        *WRONG_LOG,
    ),
    _row(
        shared.AsksBeforeSync,
        0,
        "thesis 3.8",
        "a candidate requests votes only after its epoch, vote and log are durable",
        ONE_VOTE,
        *WRONG_LOG,
    ),
    _row(shared.StaleTermsAccepted, 5, "KIP-595", "messages from older epochs are ignored", *WRONG_LOG),
    _row(shared.VotesTwice, 4, "KIP-595", "a node grants one vote per epoch, to the first candidate", ONE_VOTE, *WRONG_LOG),
    _row(
        shared.VotesForShortLogs,
        2,
        "KIP-595",
        "a node votes only for a candidate whose log is at least as up to date as its own",
        *WRONG_LOG,
    ),
    _row(shared.CountsVotesOfAnyone, 80, "KIP-853", "only votes from voters are counted", *WRONG_LOG),
    # The high watermark
    _row(shared.CountsItselfBeforeSync, 0, "thesis 10.2.1", "the leader counts only the durable part of its own log", *WRONG_LOG),
    _row(shared.CommitsOldTermsByCounting, 0, "KIP-595", "the high watermark advances only to offsets in the current epoch", OWN_TERM),
    # Reads
    _row(
        shared.ReadsBeforeItsTermCommits, 32, "thesis 6.4", "a leader serves reads only after committing a record in its own epoch", *STALE
    ),
    _row(shared.LeaseForEver, 10, "thesis 6.4.1", "a lease expires", *STALE_LEASE),
    _row(shared.BreaksLeasePromises, 12, "thesis 6.4.1", "a node does not vote while a lease that it granted may be in use", *STALE_LEASE),
    # Membership and snapshots
    _row(shared.GovernedByTheCommitted, 2, "KIP-853", "a configuration takes effect as soon as it is appended", ONE_CHANGE, *WRONG_LOG),
    _row(shared.TwoChangesAtOnce, 6, "KIP-853", "only one membership change is in progress at a time", ONE_CHANGE, *WRONG_LOG),
    _row(
        shared.InstallsOldSnapshots,
        21,
        "thesis 5.1",
        "a snapshot older than the high watermark is rejected",
        SNAPSHOT_STATE,
        *WRONG_LOG,
    ),
    # Liveness, checked against time limits in ticks
    _row(
        shared.NoPreVoteNorStickiness,
        1,
        "KIP-996",
        "a node that has recently heard from a leader does not help to depose it",
        *LIVENESS_INVARIANTS,
        kind=LIVENESS,
    ),
    _row(
        shared.NoCheckQuorum, 32, "KIP-595", "a leader resigns when a majority stops fetching from it", *LIVENESS_INVARIANTS, kind=LIVENESS
    ),
    _row(shared.NoNoop, 149, "KIP-595", "each epoch begins with a leader-change record", *LIVENESS_INVARIANTS, kind=LIVENESS),
)
