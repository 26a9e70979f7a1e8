"""The safety rules that the engines share, with one method per rule. The `rules.py` of each engine extends them.

An engine makes these decisions only through its rules. A test can therefore disable exactly one safeguard by overriding one method, and
show which invariant breaks. Section numbers refer to Ongaro's thesis unless another source is named.
"""

from quorate.protocols.core import Configuration


class ChangeRules:
    """The rules for membership changes."""

    def change_is_alone(self, latest: Configuration, commit: int) -> bool:
        """A change requires the previous one to be committed, so that the old and new majorities overlap (4.1)."""
        return latest.index <= commit

    def own_term_committed(self, commit: int, first_index: int) -> bool:
        """A leader must commit an entry of its own term before it makes a change.

        Otherwise the majorities of two leaders' single-server changes might not overlap (Ongaro, "bug in single-server membership changes",
        raft-dev 2015).
        """
        return commit >= first_index


class LeaseRules(ChangeRules):
    """The rules for reads and leases in engines that elect a leader."""

    def may_read(self, commit: int, first_index: int) -> bool:
        """A leader knows the commit index only after it has committed an entry of its own term (6.4)."""
        return commit >= first_index

    def read_round(self, last_round: int) -> int:
        """A read is confirmed by a heartbeat round that is sent after the read arrives, never by one already in flight (6.4)."""
        return last_round + 1

    def lease_holds(self, now: int, lease_from: int, lease_ticks: int) -> bool:
        """A lease is valid only for its fixed duration (6.4.1)."""
        return now - lease_from < lease_ticks

    def lease_start(self, sent_at: int, now: int) -> int:
        """A lease starts when the confirming heartbeat was sent, not when the replies arrive."""
        return sent_at

    def drops_lease_before_hand_over(self) -> bool:
        """A leader drops its lease before a handover, because that message starts an election that ignores lease promises, whenever it
        arrives.
        """
        return True

    def keeps_promise(self, now: int, promised_until: int) -> bool:
        """A node does not vote while the lease that its last response to a leader may have granted is still valid (6.4.1)."""
        return now < promised_until

    def promised_at_start(self, restarted: bool, promise_ticks: int) -> int:
        """A restarted voter does not remember its promises, so it grants no votes for one promise period."""
        return promise_ticks if restarted else 0

    def leaves_without_quorum(self, ticks_since_quorum: int, election_ticks: int) -> bool:
        """Check-quorum: a leader steps down if no quorum has responded for an election timeout (6.2)."""
        return ticks_since_quorum >= election_ticks


class ElectionRules(LeaseRules):
    """The rules of engines in which the first node to time out becomes a candidate."""

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        """A node that hears from a leader does not vote for another candidate (4.2.3)."""
        return ticks_since_heard < election_ticks
