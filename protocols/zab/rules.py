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
    """The class of the in-memory log. Its method `clip` keeps truncation safe while writes are in flight."""

    channel_type: type[Channel] = Channel
    """The channel class. A FIFO channel delivers frames in order, without gaps or duplicates (section III)."""

    # Persistence

    def accepted_to_persist(self, accepted: int, current: int) -> int:
        """Returns the accepted epoch to store. It must be durable before it is acknowledged (discovery, step f.1.1)."""
        return accepted

    def current_to_persist(self, current: int) -> int:
        """Returns the current epoch to store. It must be durable before it is acknowledged (synchronization, step f.2.1)."""
        return current

    def acks_new_leader_after_sync(self) -> bool:
        """Returns True, because a follower must make the epoch's history, and then the epoch number, durable before it acknowledges
        NEWLEADER.
        """
        return True

    def acks_proposals_after_sync(self) -> bool:
        """Returns True if a follower makes a proposal durable before acknowledging it. ZAB requires this (broadcast, step f.3.1)."""
        return True

    def announces_epoch_after_sync(self) -> bool:
        """Returns True, because a leader must not announce an epoch until the epoch is durable. Otherwise the leader could forget the epoch
        in a crash.
        """
        return True

    def own_match(self, log: Log) -> int:
        """Returns the index up to which the leader's own log counts towards a quorum. Only durable entries count."""
        return log.durable

    # Election

    def is_old_round(self, theirs: int, ours: int) -> bool:
        """Returns True if a vote is from an earlier election round and must be ignored (fast leader election).

        This rule is needed only for liveness. If stale votes elected a leader, the discovery phase would still preserve safety.
        """
        return theirs < ours

    def is_two_way(self, heard_ticks_ago: int | None, election_ticks: int) -> bool:
        """Returns True if a candidate has recently shown that it receives this node's messages. Only such a candidate gets a vote.

        Without this rule, the nodes could repeatedly elect a candidate that can send messages but cannot receive them. This rule is an
        addition to the paper. It is needed because the network here, unlike TCP, can work in only one direction.
        """
        return heard_ticks_ago is not None and heard_ticks_ago <= election_ticks

    # Discovery

    def history_order(self, epoch: int, last_term: int, last_index: int) -> tuple[int, int, int]:
        """Returns the sort key by which histories are compared: the current epoch, and then the last zxid.

        A node cannot become the leader while a follower in its quorum has a more recent history.
        """
        return epoch, last_term, last_index

    def next_epoch(self, heard: Collection[int]) -> int:
        """Returns an epoch higher than any that a quorum has accepted (discovery, step l.1.1)."""
        return max(heard) + 1

    def ack_counts(self, epoch: int, accepted: int, *, same_leader: bool) -> bool:
        """Returns True if a follower's acknowledgement of `epoch` counts towards the quorum.

        It does not count if the follower has accepted the same epoch from another leader, because an epoch must have only one leader.
        """
        return epoch > accepted or same_leader

    def refuses_epoch(self, epoch: int, accepted: int) -> bool:
        """Returns True if a leader's epoch is older than the epoch that this node has accepted. The node must then not follow
        that leader.
        """
        return epoch < accepted

    def quorum_of(self, nodes: Collection[NodeId], configuration: Configuration) -> bool:
        """Returns True if `nodes` include a majority of the configuration's voters."""
        return 2 * len(configuration.voters.intersection(nodes)) > len(configuration.voters)

    # Synchronization

    def truncates(self) -> bool:
        """Returns True, because a follower must first remove the entries that the leader does not have (TRUNC). Only then may the follower
        append the leader's history.
        """
        return True

    def current_at_discovery(self) -> bool:
        """Returns False, because accepting an epoch must not make it the follower's current epoch. The epoch becomes current only when
        NEWLEADER arrives, after the follower has received the leader's history.
        """
        return False

    def may_establish(self, acked: Collection[NodeId], configuration: Configuration) -> bool:
        """Returns True if a quorum has acknowledged NEWLEADER. Nothing is served or proposed before then (synchronization, step l.2.2)."""
        return self.quorum_of(acked, configuration)

    # Reads

    def may_read(self, commit: int, first_index: int) -> bool:
        """Returns True if the leader has committed all entries from before its epoch, so that it may serve reads."""
        return commit >= first_index - 1

    # Membership

    def governing(self, configurations: Sequence[Configuration], commit: int) -> Configuration:
        """Returns the configuration in effect, which is the latest one in the log, whether or not it is committed."""
        return configurations[-1]

    def own_term_committed(self, commit: int, first_index: int) -> bool:
        """Returns True if the leader has committed all entries from before its epoch, so that it may change the membership.

        Unlike in Raft, the leader does not have to commit an entry of its own first. A quorum has already stored the leader's epoch as the
        current one, so no earlier leader can commit anything.
        """
        return commit >= first_index - 1
