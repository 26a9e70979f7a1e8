"""The coordinator: starts and ends fast rounds, detects collisions and lost votes, and recovers from both.

See Fast Paxos, sections 2.2 (the `Any` message), 2.3 (coordinated recovery) and 2.4 (when to switch between fast and classic rounds).

A loser is a value that received votes in a fast round but won no slot. No acceptor votes for it again in that round (see "One slot per
value" in the package docstring). The round therefore has to end, or the value would wait for as long as the round lasts.
"""

from dataclasses import dataclass, field

from quorate.protocols.core import NO_ORIGIN, Entry, InvalidMessage, Kind, MembershipChange, NodeId, Reason, Token, proposed_again
from quorate.protocols.fastpaxos.messages import Any, Close, Closed, Values
from quorate.protocols.fastpaxos.proposer import Proposer
from quorate.protocols.fastpaxos.proposing import FastProposals
from quorate.protocols.fastpaxos.stage import FastRound
from quorate.protocols.fastpaxos.state import FastState
from quorate.protocols.fastpaxos.votes import Value, Vote, vote_of
from quorate.protocols.fastpaxos.voting import FastVoting
from quorate.protocols.multipaxos.changes import WindowMembership
from quorate.protocols.multipaxos.handover import Handover
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.shared.log import unpack_votes
from quorate.protocols.shared.progress import REPLICATE, SNAPSHOT

BULK_BYTES = 16 << 10
"""The size of the undecided values from which classic rounds are used. In a fast round, every read, and therefore every lease renewal,
would wait until the values had crossed the slowest link.
"""


class LoserDetector:
    """Detects values that received votes in a fast round but won no slot. Such values are called losers."""

    def __init__(self, state: FastState) -> None:
        self.state = state
        self._before: set[int] = set()
        """The IDs of the values that had votes but no slot at the previous check."""
        self._next_check_at = 0

    def remain(self, stage: FastRound, *, is_idle: bool) -> bool:
        """Returns True if the fast round should end because a value has received votes but won no slot.

        If `is_idle` is True, all slots are already decided, so the value cannot win a slot later and the result is True at once. Otherwise
        the value must have been without a slot at two consecutive checks.
        """
        state = self.state
        if not stage.data or not (is_idle or state.timer >= self._next_check_at):
            return False
        slots, commit = stage.slots, state.commit
        losers = {origin for origin in stage.data if origin not in stage.proposed and slots.get(origin, commit + 1) <= commit}
        if is_idle:
            return bool(losers)
        before, self._before = self._before, losers
        self._next_check_at = state.timer + state.fast_options.recovery_ticks
        return not losers.isdisjoint(before)


# The backoff after a fast round that lost votes doubles at most this many times.
BACKOFF_DOUBLINGS_MAX = 6
# Earlier failures are forgotten once a fast round has chosen this many slots.
STEADY_SLOTS = 64
# If fewer slots than this are chosen per collision, going through the leader is faster. A redirect costs two message delays, and a
# collision costs two or three.
CHOSEN_PER_COLLISION = 3
# The maximum number of membership changes that wait for a fast round to end. Further ones are refused as overloaded.
CHANGES_MAX = 16


@dataclass(slots=True)
class ClosingRound:
    """The acceptors' reports on a fast round that is being closed."""

    stage: int
    first: int
    expected: dict[NodeId, int] = field(default_factory=dict)
    complete: set[NodeId] = field(default_factory=set)
    votes: dict[NodeId, dict[int, Entry]] = field(default_factory=dict)


class Coordinator:
    """Performs the leader's duties that Fast Paxos adds to Multi-Paxos. The coordinator's state belongs to one ballot, and the method
    `begin` resets it.
    """

    def __init__(
        self,
        state: FastState,
        voting: FastVoting,
        proposer: Proposer,
        proposals: FastProposals,
        membership: WindowMembership,
        handover: Handover,
    ) -> None:
        self.state = state
        self.voting = voting
        self.proposer = proposer
        self.proposals = proposals
        self.membership = membership
        self.handover = handover
        self.waiting_changes: list[tuple[MembershipChange, Token]] = []
        self.begin()

    def begin(self) -> None:
        """Resets the state for a new ballot, which has no fast round yet."""
        self.announced_at = 0
        self.message: Any | None = None
        """The most recent `Any` message that this coordinator sent."""
        self.open = False
        """True during a fast round. The acceptors, rather than the leader, then assign the slots above `Leader.opened`."""
        self.closing: ClosingRound | None = None
        self.tails: dict[NodeId, int] = {}
        """The highest slot in which each acceptor has reported a vote in the current fast round."""
        self.since: int | None = None
        """The timer tick at which the next undecided slot was first seen to have votes, or None if it has none."""
        self.fast_at = 0
        """The earliest timer tick at which the next fast round may start."""
        self.losses = self.collisions = self.steady = 0
        """`losses` counts consecutive fast rounds that lost votes or collided too often.

        `collisions` counts the collisions in the current round. `steady` counts the slots that the round has chosen without a collision.
        """
        self.losers = LoserDetector(self.state)
        self.recovered = 0
        """The last slot that received fast votes but had to be decided by a classic round."""
        self.adopted: dict[int, set[NodeId]] = {}
        """For each slot that the fast round decided, the acceptors that voted for the chosen value."""
        self.proposals.blocked = False

    def stop(self) -> None:
        """Refuses the pending membership changes and resets the coordinator after this node has stepped down."""
        for _, token in self.waiting_changes:
            self.state.refuse(token, Reason.NOT_LEADER, self.state.leader)
        self.waiting_changes.clear()
        self.begin()

    # Work at the end of each batch of inputs

    def turn(self, me: Leader) -> None:
        state = self.state
        if self.closing is not None:
            self._finish(me, self.closing)
        if self.open:
            self._watch(me)
        if self.open:
            if not self._should_use_fast_round(me) or self._is_exhausted(me) or self._has_classic_proposal(me):
                self._close(me)
        elif self.closing is None:
            if self._should_use_fast_round(me) and self._may_begin(me):
                self._open(me)
            elif self.message is not None:
                self._queue_own(me)
            if self.waiting_changes and me.opened >= me.phase.end and self.proposals.may_open(me, me.opened + 1):
                changes, self.waiting_changes = self.waiting_changes, []
                for change, token in changes:
                    self.membership.reconfigure(change, token)
        self.proposals.blocked = self.open or self.closing is not None
        self._note_acknowledged(me)
        if self.adopted:
            below = state.commit - 2 * state.fast_options.fast_window
            while self.adopted and (slot := next(iter(self.adopted))) <= below:
                del self.adopted[slot]  # The slots are in ascending order.

    # Choosing between fast and classic rounds

    def _should_use_fast_round(self, me: Leader) -> bool:
        """Returns True if a fast round should be used. This requires a stable configuration and enough live acceptors for a fast quorum."""
        state, configuration = self.state, self.state.configuration
        if not state.fast_options.fast or self.waiting_changes or self.handover.running is not None or me.uncommitted_bytes >= BULK_BYTES:
            return False
        settled = len(state.configurations) == 1 and configuration.index <= self.membership.in_effect
        if not settled or any(member.promote and not member.voter for member in configuration.members):
            return False
        limit = state.timer - state.fast_options.live_ticks
        heard = {name for name, peer in me.peers.items() if peer.heard > limit and peer.state != SNAPSHOT}
        alive = sum(name == state.node or (name in heard and not state.is_in_transit(name)) for name in configuration.voters)
        return state.decides(configuration) and alive >= state.fast_rules.fast_quorum(len(configuration.voters))

    def _may_begin(self, me: Leader) -> bool:
        state = self.state
        return (
            not me.opening_due
            and state.timer >= self.fast_at
            and state.fast_rules.may_begin(me.opened, me.phase.end)
            and self.proposals.is_within_reach(me, me.opened + 1)
        )

    def _has_classic_proposal(self, me: Leader) -> bool:
        """Returns True if one of this node's own values was kept out of the open round, and so cannot be chosen before its end."""
        own = self.proposals.never_sent_fast
        return bool(own) and any(token in own for token, _ in me.waiting)

    def _is_exhausted(self, me: Leader) -> bool:
        assert self.message is not None, self.state
        return me.opened >= self.message.through - self.state.fast_options.fast_window

    def _open(self, me: Leader) -> None:
        """Starts phase 2a of a fast round."""
        state = self.state
        first = me.opened + 1
        self._announce(me, first, first + state.fast_options.stage_slots + state.fast_options.fast_window)
        self.open = True
        self.since, self.collisions, self.steady = None, 0, 0
        # This node's own waiting proposals move to the fast path. Other proposers resend theirs.
        waiting = list(me.waiting)
        me.waiting.clear()
        for token, data in waiting:
            me.uncommitted_bytes -= self.proposals.size(data)
            if token in self.proposals.never_sent_fast:
                self.proposals.never_sent_fast.discard(token)
                self.proposer.add(data, token)
        self.proposals.sent_before.clear()
        state.note("fast_round", first=first)

    def _announce(self, me: Leader, first: int, through: int) -> None:
        number = 2 if self.message is None else self.message.stage + 2
        self.message = Any(self.state.ballot, number, first, through)
        self.tails.clear()
        self.adopted.clear()
        self.proposals.sent_before.clear()
        self.voting.on_announcement(self.message)
        self.broadcast_round(me)

    def broadcast_round(self, me: Leader) -> None:
        """Announces the current round to all peers. The announcement is repeated with each periodic heartbeat, because the message may be
        lost.
        """
        self.announced_at = self.state.now
        if self.message is not None:
            for name in me.peers:
                self.state.send(name, self.message)
        if self.closing is not None:
            self._request_reports(self.closing)

    def _queue_own(self, me: Leader) -> None:
        """Queues this node's own values that won no slot in a fast round, so that they get a slot in a classic round."""
        stage = self.voting.stage
        if stage is None or stage.is_fast or not self.proposer.pending:
            return
        for value in self.proposer.take(stage, self.proposer.due(stage)):
            self._queue(me, value)

    def on_values(self, me: Leader, message: Values, values: list[Entry]) -> None:
        """Queues values that won no slot in a fast round. Their proposers forward them to the leader during classic rounds."""
        if self.message is not None and message.stage == self.message.stage and not self.open and self.closing is None:
            for value in values:
                self._queue(me, value)

    def _queue(self, me: Leader, value: Entry) -> None:
        size = self.proposals.size(value.data)
        room = me.uncommitted_bytes + size <= self.state.options.uncommitted_bytes_max
        if room and value.origin not in self.proposals.sent_before:
            self.proposals.sent_before.add(value.origin)
            me.uncommitted_bytes += size
            me.waiting.append((value.origin, value.data))

    # During a fast round

    def _watch(self, me: Leader) -> None:
        """Adopts the chosen values in slot order. If the votes in a slot have collided, or the slot has stayed undecided for too long, it
        starts recovery.
        """
        state, voting = self.state, self.voting
        before = me.opened
        while self.proposals.is_within_reach(me, slot := me.opened + 1):
            found = self._chosen(slot)
            if found is None:
                if not self._recover(me, slot):
                    break
            elif not self._adopt(me, slot, *found):
                state.note("value_lacking", slot=slot)
                self._close(me)
                return
        if me.opened > before:
            self.since = None
        stage = voting.stage
        assert stage is not None, state
        voted_to = max([stage.highest, voting.tail[1], *self.tails.values()])
        if self.losers.remain(stage, is_idle=voted_to <= me.opened == state.commit):
            self._close(me)
            return
        if voted_to <= me.opened:
            self.since = None
        elif self.since is None:
            self.since = state.timer
        elif state.timer - self.since >= state.fast_options.recovery_ticks:
            state.note("votes_lost", slot=me.opened + 1)
            self._back_off()
            self._close(me)
            return
        if self.collisions >= state.fast_options.collisions_max:
            if self.steady < CHOSEN_PER_COLLISION * self.collisions:
                state.note("collides_too_often", chosen=self.steady)
                self._back_off()
            self._close(me)

    def _back_off(self) -> None:
        """Falls back to classic rounds for a while (2.4). The backoff grows with the number of consecutive failed fast rounds."""
        self.losses = min(self.losses + 1, BACKOFF_DOUBLINGS_MAX)
        self.fast_at = self.state.timer + (self.state.fast_options.pause_ticks << (self.losses - 1))

    def _chosen(self, slot: int) -> tuple[int, set[NodeId]] | None:
        """Returns a pair: the ID of the value that a fast quorum chose for the slot, and the acceptors that voted for it. Returns None if
        no value is known to be chosen.
        """
        stage, voters = self.voting.stage, self.state.governing(slot).voters
        assert stage is not None, self.state
        found = stage.chosen_at(slot, voters, self.state.fast_rules)
        if found is None:
            return None
        origin, votes = found
        return origin, {name for name, voted in votes.items() if voted == origin}

    def _adopt(self, me: Leader, slot: int, origin: int, voters: set[NodeId]) -> bool:
        """Adopts a value from a fast round as this ballot's proposal for the slot. Returns False if the value's data never arrived."""
        state = self.state
        value = self.voting.value(slot, origin)
        if value is None:
            return False
        if state.log.get(slot) is not value:
            state.log.vote(value)
        self.voting.accepted(slot)
        me.opened = slot
        self.proposals.fast_chosen.add(slot)
        self.adopted[slot] = voters
        for name in voters:
            peer = me.peers.get(name)
            if peer is not None and peer.next == slot and peer.state == REPLICATE:
                peer.next = slot + 1  # The peer already has the value.
        self.steady += 1
        if self.steady >= STEADY_SLOTS:
            self.losses = 0
        return True

    def _note_acknowledged(self, me: Leader) -> None:
        """Counts each fast vote for a chosen value as the voter's acknowledgement of that slot."""
        for name, peer in me.peers.items():
            while name in self.adopted.get(peer.match + 1, ()):
                peer.acked(peer.match + 1)

    def _recover(self, me: Leader, slot: int) -> bool:
        """Performs coordinated recovery from a collision, using the fast votes as phase 1b messages. Returns True if it proposed values."""
        state, stage = self.state, self.voting.stage
        assert stage is not None, state
        if state.fast_options.uncoordinated or not stage.has_collided(slot, state.governing(slot).voters, state.fast_rules):
            return False
        slots, reports = self.voting.quorum_reports(slot)
        slots = range(slots.start, min(slots.stop, state.commit + state.options.alpha + 1))
        if not slots or not reports:
            return False
        reports = {name: {at: vote for at, vote in votes.items() if at in slots} for name, votes in reports.items()}
        picked = self.voting.pick(slots, reports)
        values: list[Entry] = []
        for at in slots:
            value = self._value(at, picked.get(at))
            if value is None:
                return False  # The value's data never arrived. Closing the round will fetch it.
            values.append(value)
        state.note("collision", slot=slot, through=slots[-1])
        self.collisions += 1
        for value in values:
            self.proposals.open_picked(me, value)
        self.voting.accepted(me.opened)
        self.voting.note_proposed(me.opened)
        self.recovered = me.opened
        return True

    def _value(self, slot: int, picked: Value | None) -> Entry | None:
        ballot = self.state.ballot
        if picked is None:
            return Entry(slot, ballot, NO_ORIGIN, Kind.NOOP, b"")
        value = self.voting.value(slot, picked[1])
        return None if value is None else proposed_again(value, ballot)

    # Ending a fast round

    def _close(self, me: Leader) -> None:
        """Starts phase 1a of the next round. Acceptors stop voting in this round, and a classic quorum reports its votes."""
        assert self.message is not None and self.open, self.state
        self.open = False
        closing = self.closing = ClosingRound(self.message.stage, me.opened + 1)
        self.voting.close(Close(self.state.ballot, closing.stage, closing.first))
        for name in sorted(self.state.governing(closing.first).voters - {self.state.node}):
            closing.expected[name] = closing.first
        self._request_reports(closing)
        self.state.note("fast_round_ends", stage=closing.stage, opened=me.opened)

    def _request_reports(self, closing: ClosingRound) -> None:
        for name, first in closing.expected.items():
            if name not in closing.complete:
                self.state.send(name, Close(self.state.ballot, closing.stage, first))

    def on_closed(self, sender: NodeId, message: Closed) -> None:
        closing = self.closing
        if closing is None or message.stage != closing.stage or closing.expected.get(sender) != message.first:
            return
        votes = unpack_votes(message.votes, message.first, message.through, self.state.ballot, self.state.options.gap_max)
        known = closing.votes.setdefault(sender, {})
        known.update((entry.index, entry) for entry in votes)
        if message.through < message.last:
            closing.expected[sender] = message.through + 1
            self.state.send(sender, Close(self.state.ballot, closing.stage, message.through + 1))
        else:
            closing.complete.add(sender)

    def _finish(self, me: Leader, closing: ClosingRound) -> None:
        """Decides all slots that have a reported vote, and then resumes proposing. This method is called once a quorum has reported its
        votes.
        """
        state = self.state
        node, voters = state.node, state.governing(closing.first).voters
        if state.stage_durable and node not in closing.complete:
            cast = (self.voting.cast(closing.stage, slot) for slot in range(closing.first, state.log.last + 1))
            closing.votes[node] = {entry.index: entry for entry in cast if entry is not None}
            closing.complete.add(node)
        quorum = sorted(closing.complete & voters)
        if node not in quorum or len(quorum) < state.fast_rules.recovery_quorum(len(voters)):
            return
        reported = max((slot for name in quorum for slot in closing.votes.get(name, ())), default=0)
        end = state.fast_rules.closes_at(max([reported, *self.tails.values()]), me.opened)
        slots = range(me.opened + 1, end + 1)
        reports: dict[NodeId, dict[int, Vote]] = {
            name: {slot: vote_of(entry) for slot, entry in closing.votes.get(name, {}).items()} for name in quorum
        }
        picked = self.voting.pick(slots, reports) if slots else {}
        entries = {(slot, vote_of(entry).value): entry for name in quorum for slot, entry in closing.votes.get(name, {}).items()}
        for slot, value in picked.items():
            me.phase.reported[slot] = entries[slot, value]
        me.phase.end = self.proposals.picked_to = max(me.phase.end, end)
        self.closing = None
        self.recovered = end
        self.proposals.blocked = False
        # The decided values get their slots first. Until the next fast round, values that won no slot are forwarded to the leader.
        self._announce(me, end + 1, end)

    # Reads

    def read_floor(self, me: Leader) -> int:
        """Returns the highest slot that may have been chosen without the leader's knowledge."""
        state = self.state
        if not self.open and self.closing is None:
            return max(state.commit, me.phase.end)
        return state.fast_rules.read_floor(state.commit, max([me.opened, self.voting.tail[1], *self.tails.values()]))

    def note_tail(self, sender: NodeId, stage: int, tail: int) -> None:
        if self.message is not None and stage == self.message.stage:
            if tail > max(self.message.through, self.state.log.last):
                raise InvalidMessage(f"{sender} reported a vote in slot {tail}, but the fast round ends at slot {self.message.through}")
            self.tails[sender] = max(self.tails.get(sender, 0), tail)
