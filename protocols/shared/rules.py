"""The safety rules that engines share, each one method. An engine's own page of rules (`rules.py` in its package) extends them.

The parts of an engine ask its rules and nobody else, so a test can switch off exactly one safeguard by overriding one method, and show the
invariant that breaks without it. Section numbers: Ongaro's thesis, if no other source is named.
"""

from quorate.protocols.core import Configuration


class ChangeRules:
    """When members may change."""

    def change_is_alone(self, latest: Configuration, commit: int) -> bool:
        """One change at a time: the one before is committed, so majorities of old and new overlap (4.1)."""
        return latest.index <= commit

    def own_term_committed(self, commit: int, first_index: int) -> bool:
        """No change before the leader committed an entry of its own term: two leaders' single changes need not overlap
        otherwise (Ongaro, "bug in single-server membership changes", raft-dev 2015)."""
        return commit >= first_index


class LeaseRules(ChangeRules):
    """Of engines whose nodes find a leader by themselves: what it may answer without asking, and what its voters promise for that."""

    def may_read(self, commit: int, first_index: int) -> bool:
        """A leader knows what is committed only once an entry of its own term is (6.4)."""
        return commit >= first_index

    def read_round(self, last_round: int) -> int:
        """A read is confirmed by a round of heartbeats sent after it arrived, never by one under way (6.4)."""
        return last_round + 1

    def lease_holds(self, now: int, lease_from: int, lease_ticks: int) -> bool:
        """A lease is relied on for its bounded time only (6.4.1)."""
        return now - lease_from < lease_ticks

    def lease_start(self, sent_at: int, now: int) -> int:
        """It counts from the tick at which the confirming heartbeat was sent, not from its answer's."""
        return sent_at

    def drops_lease_before_hand_over(self) -> bool:
        """The message that hands over starts an election that no promise delays, whenever it arrives: so there is no lease any more."""
        return True

    def keeps_promise(self, now: int, promised_until: int) -> bool:
        """No vote while the lease that this node's last answer to a leader may have carried can be relied on (6.4.1)."""
        return now < promised_until

    def promised_at_start(self, restarted: bool, promise_ticks: int) -> int:
        """A restarted voter does not remember whom it promised what: it grants nothing for one such period."""
        return promise_ticks if restarted else 0

    def leaves_without_quorum(self, ticks_since_quorum: int, election_ticks: int) -> bool:
        """Check-quorum: a leader that no quorum answered for an election timeout steps down (6.2)."""
        return ticks_since_quorum >= election_ticks


class ElectionRules(LeaseRules):
    """Of engines that elect whoever times out first."""

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        """A node that hears a leader grants no votes against it (4.2.3)."""
        return ticks_since_heard < election_ticks
