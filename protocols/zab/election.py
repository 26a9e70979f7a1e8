"""Fast leader election: each node votes for the most recent history, and announces each better vote until a quorum agrees.

This is ZooKeeper's FastLeaderElection. Votes compare by (current epoch, zxid, member ID) and count only within one round. A node joins an
existing leader if the leader itself claims that role and a quorum, including this node, follows it.

Three additional rules handle one-way and partial partitions:

- A node votes only for a candidate that votes for itself and with which it can exchange messages in both directions.
- A node temporarily abandons a candidate that wins no quorum within a full timeout. Otherwise a node with the best history and only one
  working link would prevent a healthy quorum from electing a leader.
- A node that sees no quorum for a full timeout stops voting for itself and follows any node that says it is the leader. A node can
  therefore become the leader even if it is the only one that sees a quorum.

On slow links, these timeouts grow with the round-trip times that the echoed timestamps reveal.

Safety does not depend on these rules, because the discovery phase guarantees it. A wrong election only costs time.
"""

from quorate.protocols.core import COUNTER_BITS, COUNTER_MAX, NodeId
from quorate.protocols.shared.election_timer import BACKOFF_TIMEOUTS_MAX, ElectionBackoff
from quorate.protocols.zab.messages import FOLLOWING, LEADING, LOOKING, Notification
from quorate.protocols.zab.roles import Ballot, Follower, Leader, Looking
from quorate.protocols.zab.state import ZabState

# Any number of nodes outside the configuration may connect, so the state that is kept about them must be bounded.
CONTACTS_MAX = 512

# The number of election timeouts for which a failed candidate is skipped. This is longer than any node supports a candidate, so there is a
# period in which all nodes skip that candidate.
EXCLUSION_TIMEOUTS = 3


class Elections:
    """The election state of one node."""

    def __init__(self, state: ZabState) -> None:
        self.state = state
        self.stamps: dict[NodeId, int] = {}
        """The latest timestamp received from each peer. This node echoes it to prove that it receives the peer's messages."""
        self.stamped_at: dict[NodeId, int] = {}
        """The timer tick at which each peer's latest timestamp was received."""
        self.disks: dict[NodeId, str] = {}
        """Maps each member to the storage ID of its disk, as of the time when the member's timestamp and link number were recorded."""
        self.echoed_at: dict[NodeId, int] = {}
        """Maps each peer to the newest of this node's timestamps that the peer has echoed back. The timestamps are timer ticks."""
        self.round_trips: dict[NodeId, int] = {}
        """The latest round-trip time to each peer, in ticks."""
        self.backoff = ElectionBackoff(state)
        self.replied_at: dict[NodeId, int] = {}
        """The timer tick at which this node last asked each peer to echo its timestamp."""
        self.abandoned: dict[NodeId, int] = {}
        """The candidates that failed to win a quorum in time. Each maps to the timer tick until which this node will not vote for it."""
        self.absent: dict[NodeId, int] = {}
        """The nodes that appeared to have won an election but never acted as the leader. Each maps to the timer tick until which this node
        will not follow it.
        """

    # Timeouts

    def timeout_ticks(self, peer: NodeId | None = None) -> int:
        """Returns the election timeout, extended to two round trips to `peer`, or to the slowest peer if that is None."""
        round_trip = max(self.round_trips.values(), default=0) if peer is None else self.round_trips.get(peer, 0)
        election_ticks = self.state.options.election_ticks
        return min(max(election_ticks, 2 * round_trip), BACKOFF_TIMEOUTS_MAX * election_ticks)

    def joining_ticks(self, peer: NodeId | None = None) -> int:
        """Returns how long a peer may be silent before the broadcast phase, when every reply waits for a sync."""
        return self.timeout_ticks(peer) + self.backoff.ticks

    def leader_heard(self) -> None:
        if isinstance(me := self.state.role, Follower):
            me.heard = self.state.timer

    def peer_reachable(self) -> None:
        if isinstance(me := self.state.role, Looking):
            me.notify_at = self.state.timer

    def reset_timeouts(self) -> None:
        self.round_trips.clear()
        self.backoff.reset()

    # Candidates

    def own_ballot(self) -> Ballot:
        """Returns a vote for this node, or an empty vote if it is not a voter."""
        state = self.state
        latest = state.configuration
        member = latest.get(state.node)
        if (member is None or not member.voter) and latest.index > state.commit:
            # A voter that the latest configuration removes may be the only node that has that configuration. Until the change commits, that
            # voter must be able to lead, without counting its own vote. Changes happen one at a time, so the previous configuration is
            # committed.
            member = state.configurations[-2].get(state.node) if len(state.configurations) > 1 else None
        if member is None or not member.voter:
            return Ballot()
        return Ballot(state.current, *state.zxid, member.number, state.node)

    def _first_ballot(self, me: Looking) -> Ballot:
        """Returns this node's initial vote, which is normally for itself. If the node has been unable to reach a quorum for a long time, it
        abstains so that another node can win.
        """
        return Ballot() if self._is_isolated(me) else self.own_ballot()

    def _is_isolated(self, me: Looking) -> bool:
        """Returns True if this node has been in the election for a full timeout and cannot reach a quorum.

        Such a node can neither win the election nor determine the winner.
        """
        state = self.state
        if state.timer - me.since < self.timeout_ticks():
            return False
        seen = [name for name in state.configuration.voters if name == state.node or self.is_reachable(name)]
        return not state.rules.quorum_of(seen, state.configuration)

    def is_reachable(self, peer: NodeId) -> bool:
        """Returns True if messages have recently passed in both directions between this node and `peer`."""
        state = self.state
        at = self.echoed_at.get(peer)
        return state.rules.is_two_way(None if at is None else state.timer - at, self.timeout_ticks(peer))

    def incarnation_of(self, peer: NodeId) -> int:
        """Returns the incarnation in the peer's latest notification, or 0 if there has been none."""
        return self.stamps.get(peer, 0) >> COUNTER_BITS

    def _rank(self, ballot: Ballot) -> tuple[bool, tuple[int, int, int], int]:
        order = self.state.rules.history_order(ballot.epoch, ballot.last_term, ballot.last_index)
        return bool(ballot.number), order, ballot.number

    # Notifications

    def begin(self, me: Looking) -> None:
        """Starts a new round in which this node votes for itself, and announces the vote."""
        me.since = self.state.timer
        self.state.election_round += 1
        self._restart(me)
        self.notify_all(me)

    def _restart(self, me: Looking) -> None:
        me.votes.clear()
        me.ballot = me.votes[self.state.node] = self._first_ballot(me)
        me.decide_at = None

    def notify_all(self, me: Looking) -> None:
        """Announces the current vote, and resets the interval at which it is repeated."""
        state = self.state
        me.interval = state.options.notify_ticks_min
        me.notify_at = state.timer + me.interval
        self._broadcast(me)

    def _broadcast(self, me: Looking) -> None:
        """Announces the current vote to all voters and to all nodes that have voted in this round.

        The second group is included because this node's candidate might have become a voter in a configuration that this node has not seen
        yet.
        """
        state = self.state
        for name in sorted((state.configuration.voters | me.votes.keys()) - {state.node}):
            self.notify(name)

    def notify(self, peer: NodeId) -> None:
        """Sends a `Notification` to one peer. It names the node that this node votes for or follows."""
        state, role = self.state, self.state.role
        match role:
            case Looking(ballot=ballot):
                kind = LOOKING
            case Leader():
                kind, ballot = LEADING, Ballot(state.current, *state.zxid, 0, state.node)
            case Follower(leader=leader):
                kind, ballot = FOLLOWING, Ballot(state.current, *state.zxid, 0, leader)
        stamp = (state.incarnation << COUNTER_BITS) | state.timer
        last_term, last_index = ballot.last_term, ballot.last_index
        known = state.configurations[-1]
        message = Notification(
            kind,
            state.election_round,
            ballot.leader,
            ballot.epoch,
            last_term,
            last_index,
            ballot.number,
            known.index,
            stamp,
            self.stamps.get(peer, 0),
            known.term,
        )
        state.send(peer, message)

    def on_notification(self, sender: NodeId, message: Notification) -> None:
        state = self.state
        heard = self._record_contact(sender, message)
        role = state.role
        if isinstance(role, Looking):
            if message.state == LOOKING:
                self._on_vote(role, sender, message, heard=heard)
            else:
                role.settled[sender] = message
                voted = role.votes.get(sender)
                if voted is not None and (message.round != state.election_round or message.leader != voted.leader):
                    # If the round and the leader are both unchanged, the sender has merely decided earlier, and its vote still counts.
                    del role.votes[sender]
                if not heard:
                    self._request_echo(sender)
        elif message.state == LOOKING and state.configuration.get(sender) is not None:
            self.notify(sender)

    def _record_contact(self, sender: NodeId, message: Notification) -> bool:
        """Records the timestamps in a notification. Returns True if the sender has recently heard from this node."""
        state = self.state
        if sender not in self.stamps and len(self.stamps) >= CONTACTS_MAX:
            return False
        self.check_disk(sender)
        self._note_stamp(sender, message.stamp)
        if message.echo >> COUNTER_BITS == state.incarnation:
            sent = message.echo & COUNTER_MAX
            # A repeated echo, or one from an earlier role, is old because nothing newer was delivered, and not because the link is slow.
            if sent > self.echoed_at.get(sender, 0) and not isinstance(state.role, Follower) and sent >= state.role.since:
                self.round_trips[sender] = state.timer - sent
            self.echoed_at[sender] = max(sent, self.echoed_at.get(sender, 0))
        return self.is_reachable(sender)

    def _note_stamp(self, peer: NodeId, stamp: int) -> None:
        """Records the peer's timestamp if it is the newest one. Old notifications can arrive late.

        An older timestamp is accepted if no newer one has arrived for a full timeout. This is needed because a node with a replacement disk
        counts its incarnations from 1 again, and that disk might not be in any known configuration yet.
        """
        state, known = self.state, self.stamps.get(peer, 0)
        if stamp > known or state.timer - self.stamped_at.get(peer, 0) > state.options.election_ticks:
            if stamp >> COUNTER_BITS < known >> COUNTER_BITS:
                state.last_links.pop(peer, None)
            self.stamps[peer] = stamp
            self.stamped_at[peer] = state.timer

    def check_disk(self, peer: NodeId) -> None:
        """Forgets a peer's timestamp and link number if the peer's disk has changed. Call this before comparing either of them with a new
        value.

        A node with a new disk counts its incarnations from 1 again, so the values recorded for the lost disk are meaningless.
        """
        state = self.state
        member = state.configuration.get(peer)
        # If the disk was unknown, the remembered values may date from before the peer was a member, on a disk that has since been lost.
        if member is not None and member.storage and self.disks.get(peer) != member.storage:
            self.disks[peer] = member.storage
            self.stamps.pop(peer, None)
            state.last_links.pop(peer, None)

    def _on_vote(self, me: Looking, sender: NodeId, message: Notification, *, heard: bool) -> None:
        state = self.state
        if state.rules.is_old_round(message.round, state.election_round):
            self.notify(sender)
            return
        newer = message.round > state.election_round
        if newer:
            state.election_round = message.round
            self._restart(me)
        me.settled.pop(sender, None)
        if sender not in self.stamps:
            return  # The limit of remembered nodes has been reached.
        me.votes[sender] = Ballot(message.epoch, message.last_term, message.last_index, message.number, message.leader)
        if self._choose(me) or newer:
            self.notify_all(me)
        elif not heard:
            self._request_echo(sender)

    def _request_echo(self, peer: NodeId) -> None:
        """Sends a notification to a peer, so that the peer can echo this node's timestamp.

        At most one such notification is sent per tick. Without this limit, a peer that replies but never echoes the timestamp would cause
        an endless exchange of notifications.
        """
        if self.replied_at.get(peer) != self.state.timer:
            self.replied_at[peer] = self.state.timer
            self.notify(peer)

    def _choose(self, me: Looking) -> bool:
        """Votes for the best eligible candidate, and returns whether the vote changed."""
        state = self.state
        best = self._first_ballot(me)
        for name, ballot in me.votes.items():
            if name == ballot.leader != state.node and self._may_lead(me, ballot) and self._rank(ballot) > self._rank(best):
                best = ballot
        me.votes[state.node] = best
        changed, me.ballot = best != me.ballot, best
        if changed:
            me.decide_at = None
            me.give_up_at = state.timer + self.timeout_ticks() + state.rng.randrange(state.options.election_ticks)
        return changed

    def _may_lead(self, me: Looking, ballot: Ballot) -> bool:
        """Returns True if a vote for this candidate could succeed.

        For example, a candidate whose history is older than this node's would fail in the discovery phase.
        """
        state, leader, order = self.state, ballot.leader, self.state.rules.history_order
        held = order(state.current, *state.zxid)
        if order(ballot.epoch, ballot.last_term, ballot.last_index) < held or not self.is_reachable(leader):
            return False
        if self.absent.get(leader, 0) > state.timer:
            return False
        if self.abandoned.get(leader, 0) <= state.timer:
            return True
        others = {name for name, vote in me.votes.items() if vote == ballot}
        return state.rules.quorum_of(others | {state.node}, state.configuration)

    def mark_absent(self, leader: NodeId) -> None:
        """Temporarily excludes a node that appeared to have won the election but never acted as the leader."""
        self.absent[leader] = self.state.timer + EXCLUSION_TIMEOUTS * self.timeout_ticks()

    def tick(self, me: Looking) -> None:
        """Repeats the vote with exponential backoff, because notifications can be lost.

        It also abandons a candidate that has not won in time, because that candidate might have died.
        """
        state = self.state
        if me.ballot.leader not in ("", state.node) and state.timer >= me.give_up_at:
            self.abandoned[me.ballot.leader] = state.timer + EXCLUSION_TIMEOUTS * self.timeout_ticks()
        if self._choose(me):
            self.notify_all(me)
        elif state.timer >= me.notify_at:
            me.interval = min(2 * me.interval, state.options.notify_ticks_max)
            me.notify_at = state.timer + me.interval
            self._broadcast(me)

    # Decisions

    def decide(self, me: Looking) -> NodeId | None:
        """Returns the node to follow, which may be this node, or None if the election is undecided."""
        for name, message in me.settled.items():
            if message.state == LEADING and self._may_join(me, name, message):
                return name
        state, rules = self.state, self.state.rules
        voters = state.configuration.voters
        if not me.ballot.number:
            return None
        agreed = [name for name in voters if me.votes.get(name) == me.ballot]
        if state.node in agreed and not state.configuration.has_voter(state.node, state.options.storage):
            agreed.remove(state.node)
        if not rules.quorum_of(agreed, state.configuration):
            me.decide_at = None
        elif len(agreed) == len(voters):
            return me.ballot.leader
        elif me.decide_at is None:
            me.decide_at = state.timer + state.options.settle_ticks
        elif state.timer >= me.decide_at:
            return me.ballot.leader
        return None

    def _is_known(self, message: Notification) -> bool:
        """Returns True if the sender's newest configuration is the same as this node's.

        Equal indexes are not enough, because the two nodes might have different uncommitted configurations at the same index.
        """
        ours = self.state.configuration
        return message.configuration == ours.index and (ours.index <= self.state.commit or message.configuration_term == ours.term)

    def _may_join(self, me: Looking, leader: NodeId, message: Notification) -> bool:
        """Returns True if this node should follow a node that claims to be the leader. A quorum, counting this node, must support that
        leader.

        If this node has a different configuration or cannot reach a quorum, it cannot verify that support, so it follows the leader anyway.
        """
        state, configuration = self.state, self.state.configuration
        if not self.is_reachable(leader):
            return False
        if not self._is_known(message) or self._is_isolated(me):
            return True
        followers = {name for name, other in me.settled.items() if other.leader == leader}
        followers |= {name for name, ballot in me.votes.items() if ballot.leader == leader}
        return state.rules.quorum_of(followers | {state.node}, configuration)
