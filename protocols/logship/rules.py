"""The few guarantees of log shipping, with one method per rule, so that a test can disable exactly one of them.

No rule preserves acknowledged writes across a manual promotion, because that requires consensus.
"""

from collections.abc import Sequence

from quorate.protocols.core import Entry, NodeId
from quorate.protocols.shared.log import Log
from quorate.protocols.shared.rules import ChangeRules


class Rules(ChangeRules):
    """The rules of log shipping. The corresponding MySQL setting is named where there is one."""

    log_type: type[Log] = Log
    """The class of the in-memory log. Its method `clip` keeps truncation safe while writes are in flight."""

    # Generations

    def generation_to_persist(self, generation: int) -> int:
        """Returns the generation to store in the hard state, so that a restarted node remembers which node is the primary."""
        return generation

    def leads(self, *, durable: bool) -> bool:
        """Returns True if a promoted node may act as the primary. The node's new generation must be durable first, so that the node never
        starts the same generation twice.
        """
        return durable

    def is_stale(self, heard: int, known: int) -> bool:
        """Returns True if a message is from an older generation. The message is then ignored, and its sender is told the newer
        generation.
        """
        return heard < known

    def steps_down(self, heard: int, known: int) -> bool:
        """Returns True if a message is from a newer generation. Every node, including the primary, must then adopt that generation.

        A partitioned primary receives no such message, so it continues to act as the primary.
        """
        return heard > known

    # Shipping

    def ships_after_sync(self) -> bool:
        """Returns True, because the primary must ship only durable entries (sync_binlog=1), so that no replica is ever ahead of it."""
        return True

    def acks_after_sync(self) -> bool:
        """Returns True, because a replica must acknowledge entries only when they are durable, not when they arrive (sync_relay_log=1)."""
        return True

    def previous_matches(self, log: Log, index: int, term: int) -> bool:
        """Returns True if the log contains the entry at (`index`, `term`). A replica appends only after such a matching entry."""
        return log.term_at(index) == term

    def first_new(self, log: Log, entries: Sequence[Entry]) -> int:
        """Returns how many of the given entries the log already contains. Matching entries are never truncated, because a delayed message
        must not remove entries that arrived after it was sent.
        """
        if entries[0].index > log.last:
            return 0
        for at, entry in enumerate(entries):
            if log.term_at(entry.index) != entry.term:
                return at
        return len(entries)

    # Committing

    def own_match(self, log: Log) -> int:
        """Returns the highest index that the primary may commit. In both commit modes, an entry must first be on the primary's own disk."""
        return log.durable

    def waits_for(self, matches: Sequence[int], acks: int) -> int:
        """Returns the highest index that the required number of replicas (`acks`) have stored.

        A semi-synchronous commit cannot go beyond this index (rpl_semi_sync_source_wait_point=AFTER_SYNC). A read on the primary therefore
        never sees a write that no replica has.
        """
        return sorted(matches)[-acks] if len(matches) >= acks else 0

    def commit_to_believe(self, commit: int, matched: int) -> int:
        """Returns the commit index that a replica may adopt. It is capped at the last index known to match the primary's log."""
        return min(commit, matched)

    # Reads and changes

    def may_read(self, commit: int, first_index: int) -> bool:
        """Returns True if the primary may serve reads. It must first commit all entries from earlier generations."""
        return commit >= first_index

    # Planned switchover

    def may_hand_over(self, match: int, last: int) -> bool:
        """Returns True if the successor has the primary's whole log on disk. Until then, the primary waits and accepts no new proposals."""
        return match == last

    def may_take_over(self, log: Log, index: int, term: int) -> bool:
        """Returns True if the successor's log is durable and ends at (`index`, `term`), exactly where the former primary's log ended."""
        return log.term_at(index) == term and log.last == index <= log.durable

    def heir_to_persist(self, heir: NodeId) -> NodeId:
        """Returns the successor's name to store in the hard state.

        The primary steps down durably before it notifies the successor, so a lost or late message costs time but loses no writes.
        """
        return heir
