"""The safety rules for elections, commitment, reads and membership in engines with terms, with one method per rule.

An engine makes these decisions only through its rules. A test can therefore disable exactly one safeguard by overriding one method, and
show which invariant breaks. Each engine adds the rules of its own replication.
"""

from collections.abc import Mapping, Sequence

from quorate.protocols.core import Configuration, NodeId
from quorate.protocols.shared.log import Log
from quorate.protocols.shared.quorum import granted_count
from quorate.protocols.shared.rules import ElectionRules


class TermRules(ElectionRules):
    """The rules that Raft and KRaft share. Section numbers refer to Ongaro's thesis unless another source is named."""

    log_type: type[Log] = Log
    """The log class. `Log.clip` implements the rule for truncation while writes are in flight."""

    # Persistence

    def term_to_persist(self, term: int) -> int:
        """The current term is durable before any response in that term is sent (figure 3.1)."""
        return term

    def vote_to_persist(self, vote: NodeId) -> NodeId:
        """The vote is durable too, so a node votes once per term even across restarts (figure 3.1)."""
        return vote

    def own_match(self, log: Log) -> int:
        """The leader counts only the durable part of its own log (10.2.1)."""
        return log.durable

    def own_vote_counts(self, *, durable: bool) -> bool:
        """A candidate counts its own vote, and can become the leader, only once that vote is durable."""
        return durable

    def asks_after_sync(self) -> bool:
        """A candidate requests votes only after its term, its vote and the log that the request describes are durable.

        Otherwise a response to a request from before a crash could count for a second campaign in the same term (3.8).
        """
        return True

    # Elections

    def is_stale(self, message_term: int, term: int) -> bool:
        """A message from an older term is ignored (figure 3.1)."""
        return message_term < term

    def may_grant(self, vote: NodeId, candidate: NodeId) -> bool:
        """A node grants one vote per term, to the first candidate that asks (3.4)."""
        return vote in ("", candidate)

    def is_up_to_date(self, theirs: tuple[int, int], ours: tuple[int, int]) -> bool:
        """A node votes only for a candidate whose log is at least as up to date, compared by last term and then by last index (3.6.1)."""
        return theirs >= ours

    def count_votes(self, votes: Mapping[NodeId, int], configuration: Configuration) -> int:
        """Only voters count, and each counts once (3.4)."""
        return granted_count(votes, configuration.voters)

    def asks_before_campaigning(self) -> bool:
        """Pre-vote: a node starts a new term only if a majority would vote for it (9.6)."""
        return True

    def governing(self, configurations: Sequence[Configuration], commit: int) -> Configuration:
        """The latest configuration in the log takes effect when it is appended, whether or not it is committed (4.1).

        No node therefore counts votes or campaigns with a configuration that its log has already replaced.
        """
        return configurations[-1]

    # Counting

    def commits_by_counting(self, entry_term: int, term: int) -> bool:
        """Only an entry of the leader's own term is committed by counting replicas. Earlier entries commit with it (3.6.2, figure 3.7)."""
        return entry_term == term

    def opens_term_with_noop(self) -> bool:
        """A new leader immediately appends a no-op, so that inherited entries can commit and reads have a reliable index (6.4)."""
        return True

    def commit_to_believe(self, commit: int, matched: int) -> int:
        """A follower commits only as far as its log is known to match the leader's (figure 3.1)."""
        return min(commit, matched)

    # Snapshots

    def may_install(self, snapshot_index: int, commit: int) -> bool:
        """A snapshot that is not ahead of the local commit index is never installed."""
        return snapshot_index > commit
