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
    """The class of the in-memory log. Its method `clip` keeps truncation safe while writes are in flight."""

    # Persistence

    def term_to_persist(self, term: int) -> int:
        """Returns the term to store in the hard state. The term must be durable before any response in that term is sent (figure 3.1)."""
        return term

    def vote_to_persist(self, vote: NodeId) -> NodeId:
        """Returns the vote to store in the hard state. Storing it ensures that a node votes once per term, even across restarts (figure
        3.1).
        """
        return vote

    def own_match(self, log: Log) -> int:
        """Returns the index up to which the leader's own log counts towards a quorum. Only durable entries count (10.2.1)."""
        return log.durable

    def own_vote_counts(self, *, durable: bool) -> bool:
        """Returns True if a candidate may count its own vote. It cannot become the leader until that vote is durable."""
        return durable

    def asks_after_sync(self) -> bool:
        """Returns True, because a candidate must not request votes until its term, its own vote and its log are durable.

        Otherwise the node could crash, campaign again in the same term, and count a late response to its first campaign (3.8).
        """
        return True

    # Elections

    def is_stale(self, message_term: int, term: int) -> bool:
        """Returns True if a message is from an older term and must be ignored (figure 3.1)."""
        return message_term < term

    def may_grant(self, vote: NodeId, candidate: NodeId) -> bool:
        """Returns True if this node has not voted for another candidate in this term (3.4)."""
        return vote in ("", candidate)

    def is_up_to_date(self, theirs: tuple[int, int], ours: tuple[int, int]) -> bool:
        """Returns True if a candidate's log is at least as up to date as this node's. Logs compare by last term, then by last index
        (3.6.1).
        """
        return theirs >= ours

    def count_votes(self, votes: Mapping[NodeId, int], configuration: Configuration) -> int:
        """Returns the number of votes granted. Only voters count, and each voter counts once (3.4)."""
        return granted_count(votes, configuration.voters)

    def asks_before_campaigning(self) -> bool:
        """Returns True, which enables pre-vote. A node starts a new term only if a majority would vote for it (9.6)."""
        return True

    def governing(self, configurations: Sequence[Configuration], commit: int) -> Configuration:
        """Returns the configuration in effect, which is the latest one in the log, whether or not it is committed (4.1).

        As a result, a node never counts votes or campaigns with an outdated configuration from its log.
        """
        return configurations[-1]

    # Counting

    def commits_by_counting(self, entry_term: int, term: int) -> bool:
        """Returns True if an entry may be committed by counting replicas, which is allowed only for entries of the leader's own term.

        Entries of earlier terms commit together with such an entry (3.6.2, figure 3.7).
        """
        return entry_term == term

    def opens_term_with_noop(self) -> bool:
        """Returns True, because a new leader must append a no-op so that it can commit inherited entries and serve reads (6.4)."""
        return True

    def commit_to_believe(self, commit: int, matched: int) -> int:
        """Returns the commit index that a follower may adopt. It is capped at the last index known to match the leader's log
        (figure 3.1).
        """
        return min(commit, matched)

    # Snapshots

    def may_install(self, snapshot_index: int, commit: int) -> bool:
        """Returns True if a received snapshot is ahead of the local commit index. Only such a snapshot may be installed."""
        return snapshot_index > commit
