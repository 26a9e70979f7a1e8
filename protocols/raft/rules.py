"""The safety rules of Raft's replication, with one method per rule.

The rules for terms, votes, reads and membership are in protocols/shared/voting/rules. The engine makes these decisions only through its
rules. A test can therefore disable exactly one safeguard by overriding one method, and show which invariant breaks:

    class ForgetsItsVote(Rules):
        def vote_to_persist(self, vote): return ""

    class Broken(Raft):
        rules = ForgetsItsVote()
"""

from collections.abc import Sequence

from quorate.protocols.core import Entry
from quorate.protocols.shared.log import Log
from quorate.protocols.shared.voting.rules import TermRules


class Rules(TermRules):
    """The rules of Raft as published. Section numbers refer to Ongaro's thesis unless another source is named."""

    def acks_after_sync(self) -> bool:
        """Returns True, because a follower must acknowledge entries only when they are durable, not when they arrive (3.8)."""
        return True

    def previous_matches(self, log: Log, index: int, term: int) -> bool:
        """Returns True if the log contains the entry at (`index`, `term`). A follower appends only after such a matching entry (3.5)."""
        return log.term_at(index) == term

    def first_new(self, log: Log, entries: Sequence[Entry]) -> int:
        """Returns how many of `entries` the log already contains.

        A matching suffix is never truncated, because an append may arrive late and the entries after it may have been acknowledged (3.5).
        """
        if entries[0].index > log.last:
            return 0
        for at, entry in enumerate(entries):
            if log.term_at(entry.index) != entry.term:
                return at
        return len(entries)
