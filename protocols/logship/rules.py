"""The few guarantees of log shipping, with one method per rule, so that a test can disable exactly one of them.

No rule preserves acknowledged writes across a manual promotion, because that requires consensus.
"""

from collections.abc import Sequence

from quorate.protocols.core import Entry, NodeId
from quorate.protocols.shared.log import Log
from quorate.protocols.shared.rules import ChangeRules


class Rules(ChangeRules):
    """The rules of log shipping. MySQL's name for a rule is given where it has one."""

    log_type: type[Log] = Log
    """The log class. `Log.clip` implements the rule for truncation while writes are in flight."""

    # Generations

    def generation_to_persist(self, generation: int) -> int:
        """A node remembers across restarts which primary it follows, or that it is the primary itself."""
        return generation

    def leads(self, *, durable: bool) -> bool:
        """A node acts as the primary only once its generation is durable, so that it never starts the same generation twice."""
        return durable

    def is_stale(self, heard: int, known: int) -> bool:
        """A message from an older generation is ignored, and its sender is notified of the newer one."""
        return heard < known

    def steps_down(self, heard: int, known: int) -> bool:
        """Any node that learns of a newer generation follows it, including the primary. A partitioned primary does not learn of it."""
        return heard > known

    # Shipping

    def ships_after_sync(self) -> bool:
        """The primary ships only entries that are on its own disk (sync_binlog=1), so no replica is ever ahead of it."""
        return True

    def acks_after_sync(self) -> bool:
        """A replica acknowledges entries when they are durable, not when they arrive (sync_relay_log=1)."""
        return True

    def previous_matches(self, log: Log, index: int, term: int) -> bool:
        """A replica appends entries only if it has the entry that precedes them in the primary's log."""
        return log.term_at(index) == term

    def first_new(self, log: Log, entries: Sequence[Entry]) -> int:
        """Returns how many of `entries` the log already contains. Matching entries are never truncated, because a message may
        arrive late.
        """
        if entries[0].index > log.last:
            return 0
        for at, entry in enumerate(entries):
            if log.term_at(entry.index) != entry.term:
                return at
        return len(entries)

    # Committing

    def own_match(self, log: Log) -> int:
        """In both modes, the primary commits only entries that are on its own disk."""
        return log.durable

    def waits_for(self, matches: Sequence[int], acks: int) -> int:
        """In the semi-synchronous mode, an entry commits once `acks` replicas have it (rpl_semi_sync_source_wait_point=AFTER_SYNC).

        A read on the primary therefore never sees a write that no replica has.
        """
        return sorted(matches)[-acks] if len(matches) >= acks else 0

    def commit_to_believe(self, commit: int, matched: int) -> int:
        """A replica commits only as far as its log is known to match the primary's."""
        return min(commit, matched)

    # Reads and changes

    def may_read(self, commit: int, first_index: int) -> bool:
        """A primary serves reads only after it has committed all inherited entries again, according to its mode."""
        return commit >= first_index

    # Planned switchover

    def may_hand_over(self, match: int, last: int) -> bool:
        """The primary hands over only when the whole log is durable on both nodes. It accepts no new proposals in the meantime."""
        return match == last

    def may_take_over(self, log: Log, index: int, term: int) -> bool:
        """The successor verifies that its durable log is exactly the log that was handed over."""
        return log.term_at(index) == term and log.last == index <= log.durable

    def heir_to_persist(self, heir: NodeId) -> NodeId:
        """The primary steps down durably before it notifies the successor, so a lost or late message costs time but no writes."""
        return heir
