"""The safety rules of ZAB, with one method per rule.

The engine makes these decisions only through its rules. A test can therefore disable exactly one safeguard by overriding one method, and
show which invariant breaks. Step numbers refer to Junqueira, Reed & Serafini, DSN 2011, section V, unless another source is named.
"""

from collections.abc import Collection, Sequence

from quorate.protocols.core import Configuration, NodeId
from quorate.protocols.shared.fifo import Channel
from quorate.protocols.shared.log import Log
from quorate.protocols.shared.rules import LeaseRules


class Rules(LeaseRules):
    """The rules of ZAB as published."""

    log_type: type[Log] = Log
    """The log class. `Log.clip` implements the rule for truncation while writes are in flight."""

    channel_type: type[Channel] = Channel
    """The channel class. A FIFO channel delivers frames in order, without gaps or duplicates (section III)."""

    # Persistence

    def accepted_to_persist(self, accepted: int, current: int) -> int:
        """The accepted epoch is durable before it is acknowledged (discovery, step f.1.1)."""
        return accepted

    def current_to_persist(self, current: int) -> int:
        """The current epoch is also durable before it is acknowledged (synchronization, step f.2.1)."""
        return current

    def acks_new_leader_after_sync(self) -> bool:
        """A follower acknowledges NEWLEADER only after the epoch's history, and then its number, are durable."""
        return True

    def acks_proposals_after_sync(self) -> bool:
        """A follower acknowledges a proposal when it is durable (broadcast, step f.3.1)."""
        return True

    def announces_epoch_after_sync(self) -> bool:
        """A leader announces an epoch only after it is durable, so that a crash cannot make the leader forget that it created the epoch."""
        return True

    def own_match(self, log: Log) -> int:
        """The leader counts only the durable part of its own log."""
        return log.durable

    # Election

    def is_old_round(self, theirs: int, ours: int) -> bool:
        """A vote from an earlier round is ignored (fast leader election).

        This rule serves liveness. Discovery prevents a leader that was elected with stale votes from violating safety.
        """
        return theirs < ours

    def is_two_way(self, heard_ticks_ago: int | None, election_ticks: int) -> bool:
        """A node votes only for a candidate that has shown that it receives this node's messages.

        Otherwise a permanent one-way partition would elect that candidate again and again. This rule is an addition to the paper, because
        the network here does not behave like TCP.
        """
        return heard_ticks_ago is not None and heard_ticks_ago <= election_ticks

    # Discovery

    def history_order(self, epoch: int, last_term: int, last_index: int) -> tuple[int, int, int]:
        """Histories compare by current epoch and then by last zxid. A node cannot lead while a follower in its quorum has a more recent
        one.
        """
        return epoch, last_term, last_index

    def next_epoch(self, heard: Collection[int]) -> int:
        """The new epoch is later than every epoch that a quorum has accepted (discovery, step l.1.1)."""
        return max(heard) + 1

    def ack_counts(self, epoch: int, accepted: int, *, same_leader: bool) -> bool:
        """An epoch has only one leader. A node that has accepted the same epoch from another leader reports that, and is not counted."""
        return epoch > accepted or same_leader

    def refuses_epoch(self, epoch: int, accepted: int) -> bool:
        """An epoch older than the accepted one is never followed."""
        return epoch < accepted

    def quorum_of(self, nodes: Collection[NodeId], configuration: Configuration) -> bool:
        """Only voters count, and each counts once."""
        return 2 * len(configuration.voters.intersection(nodes)) > len(configuration.voters)

    # Synchronization

    def truncates(self) -> bool:
        """A follower removes the entries that are not in the leader's history before it receives any of that history (TRUNC)."""
        return True

    def current_at_discovery(self) -> bool:
        """An epoch becomes current with NEWLEADER, once its history has arrived, and not when it is accepted."""
        return False

    def may_establish(self, acked: Collection[NodeId], configuration: Configuration) -> bool:
        """Nothing is served or proposed before a quorum has acknowledged NEWLEADER (synchronization, step l.2.2)."""
        return self.quorum_of(acked, configuration)

    # Reads

    def may_read(self, commit: int, first_index: int) -> bool:
        """An established leader has committed all entries from before its epoch."""
        return commit >= first_index - 1

    # Membership

    def governing(self, configurations: Sequence[Configuration], commit: int) -> Configuration:
        """The latest configuration in the log takes effect when it is proposed, whether or not it is committed."""
        return configurations[-1]

    def own_term_committed(self, commit: int, first_index: int) -> bool:
        """An established leader needs no entry of its own, because the current epoch of a quorum excludes all earlier leaders."""
        return commit >= first_index - 1
