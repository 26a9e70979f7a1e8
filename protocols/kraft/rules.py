"""The safety rules of KRaft's fetching, with one method per rule.

The rules for epochs, votes, reads and membership are in protocols/shared/voting/rules. A test disables a rule by overriding it:

    class AcksBeforeSync(Rules):
        def acknowledged(self, log): return log.last
"""

from quorate.protocols.shared.log import Log
from quorate.protocols.shared.voting.rules import TermRules


class Rules(TermRules):
    """The rules of KRaft. KIP numbers refer to Kafka Improvement Proposals."""

    def acknowledged(self, log: Log) -> int:
        """A fetch acknowledges only durable entries (the fetch offset in KIP-595), although it may request records from a later offset."""
        return log.durable

    def counts_offset(self, *, meets: bool) -> bool:
        """An offset counts as an acknowledgement only if it is known to match the leader's log (KIP-595, offset and epoch validation)."""
        return meets

    def meets(self, log: Log, offset: int, epoch: int) -> bool:
        """Log matching: records are sent and appended only after a position that both logs contain (KIP-595, diverging epoch)."""
        return log.term_at(offset) == epoch

    def continues(self, log: Log, offset: int) -> bool:
        """Records are appended only at the end of the log. A late or duplicate response repeats records that the log already has."""
        return offset == log.last

    def concerns(self, log: Log, offset: int, epoch: int) -> bool:
        """A divergence response applies only to the log as it was at the time of the fetch, so an outdated one is ignored."""
        return (offset, epoch) == (log.last, log.last_term)

    def truncation_point(self, log: Log, diverging_epoch: int, end_offset: int) -> int:
        """A follower truncates to the last position at which the logs may match, and never removes a matching entry.

        That position is the end of the diverging epoch in the leader's log or in the follower's, whichever is lower (KIP-595, truncation).
        Epochs never decrease, so no matching entry lies above it.
        """
        return min(end_offset, log.last_at_most(diverging_epoch, end_offset))
