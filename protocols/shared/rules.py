"""The safety rules that the engines share, with one method per rule. The `rules.py` of each engine extends them.

An engine makes these decisions only through its rules. A test can therefore disable exactly one safeguard by overriding one method, and
show which invariant breaks. Section numbers refer to Ongaro's thesis unless another source is named.
"""

from quorate.protocols.core import Configuration


class ChangeRules:
    """The rules for membership changes."""

    def change_is_alone(self, latest: Configuration, commit: int) -> bool:
        """Returns True if the previous membership change is committed, so that another may start. The old and new majorities then overlap
        (4.1).
        """
        return latest.index <= commit

    def own_term_committed(self, commit: int, first_index: int) -> bool:
        """Returns True if the leader has committed an entry of its own term, which it must do before it changes the membership.

        Otherwise the majorities of two leaders' single-server changes might not overlap (Ongaro, "bug in single-server membership changes",
        raft-dev 2015).
        """
        return commit >= first_index


class LeaseRules(ChangeRules):
    """The rules for reads and leases in engines that elect a leader."""

    def may_read(self, commit: int, first_index: int) -> bool:
        """Returns True if the leader may serve reads. It knows the commit index only after committing an entry of its own term (6.4)."""
        return commit >= first_index

    def read_round(self, last_round: int) -> int:
        """Returns the number of the next heartbeat round. A read can be confirmed only by a round that is sent after the read arrives
        (6.4).
        """
        return last_round + 1

    def lease_holds(self, now: int, lease_from: int, lease_ticks: int) -> bool:
        """Returns True if the lease that started at tick `lease_from` has not expired (6.4.1)."""
        return now - lease_from < lease_ticks

    def lease_start(self, sent_at: int, now: int) -> int:
        """Returns the tick at which a lease starts. This is when the confirming heartbeat was sent, not when the replies arrived."""
        return sent_at

    def drops_lease_before_hand_over(self) -> bool:
        """Returns True, because a leader must drop its lease before it tells a successor to take over.

        That message starts an election that does not wait for the lease to expire, however late the message arrives.
        """
        return True

    def keeps_promise(self, now: int, promised_until: int) -> bool:
        """Returns True if this node must not vote yet, because a lease that it granted to a leader might still be valid (6.4.1)."""
        return now < promised_until

    def promised_at_start(self, restarted: bool, promise_ticks: int) -> int:
        """Returns the number of ticks after startup during which the node grants no votes.

        A restarted voter does not remember which leases it has granted, so it waits until any such lease has expired.
        """
        return promise_ticks if restarted else 0

    def backs_off(self) -> bool:
        """An election gets more time if the disk is slow or if earlier elections have timed out."""
        return True

    def leaves_without_quorum(self, ticks_since_quorum: int, election_ticks: int) -> bool:
        """Returns True if the leader must step down because no quorum has responded for an election timeout (check-quorum, 6.2)."""
        return ticks_since_quorum >= election_ticks


class ElectionRules(LeaseRules):
    """The rules of engines in which the first node to time out becomes a candidate."""

    def sticks_to_leader(self, ticks_since_heard: int, election_ticks: int) -> bool:
        """Returns True if this node has heard from a leader so recently that it refuses to vote for a candidate (4.2.3)."""
        return ticks_since_heard < election_ticks
