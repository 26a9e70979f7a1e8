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
        """Returns the offset that a fetch acknowledges (the fetch offset in KIP-595).

        Only durable entries are acknowledged, although the fetch can request records from a later offset.
        """
        return log.durable

    def counts_offset(self, *, meets: bool) -> bool:
        """Returns True if a fetch counts as an acknowledgement. It counts only if its position matches the leader's log (KIP-595)."""
        return meets

    def meets(self, log: Log, offset: int, epoch: int) -> bool:
        """Returns True if the log contains (`offset`, `epoch`).

        Records are sent and appended only after a position that both logs contain (KIP-595, diverging epoch).
        """
        return log.term_at(offset) == epoch

    def continues(self, log: Log, offset: int) -> bool:
        """Returns True if the received records, which start after `offset`, continue the local log. Returns False for a late or duplicate
        response.
        """
        return offset == log.last

    def concerns(self, log: Log, offset: int, epoch: int) -> bool:
        """Returns True if a `Diverging` response is still relevant, which means that the local log still ends where it did when the fetch
        was sent.
        """
        return (offset, epoch) == (log.last, log.last_term)

    def truncation_point(self, log: Log, diverging_epoch: int, end_offset: int) -> int:
        """Returns the index after which a follower truncates its log. This is the last position at which the two logs might match.

        That position is the end of the diverging epoch in the leader's log or in the follower's, whichever is lower (KIP-595, truncation).
        Epochs never decrease, so no matching entry lies above it.
        """
        return min(end_offset, log.last_at_most(diverging_epoch, end_offset))
