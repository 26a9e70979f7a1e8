"""Linearizable reads without a log write: batched ReadIndex, lease reads and follower reads.

This module is for engines whose leader confirms its leadership with rounds of heartbeats. A read is confirmed when a quorum acknowledges a
round that was *sent after the read arrived*. The confirmation includes the commit index that the read must wait for. The leader must also
know what earlier leaders have committed (Ongaro's thesis, section 6.4).

Only one round for reads is in flight at a time, and all reads that arrive in the meantime share the next one. A follower obtains the read
index from its leader and serves the read itself. Every read is either confirmed or refused within an election timeout.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from quorate.protocols.core import COUNTER_BITS, NodeId, ReadReady, Reason, Token, UrgentMessage, message
from quorate.protocols.shared.leadership import ElectedState, Leadership


@message(13)
class ReadIndex(UrgentMessage):
    """A request for the index that a read must wait for. `id` is unique across restarts of the requesting node."""

    id: int


@message(14)
class ReadIndexReply(UrgentMessage):
    """The response to `ReadIndex`. `index` is -1 if the responding node is not the leader."""

    id: int
    index: int


class HeartbeatRounds[Role: Leadership](ABC):
    """The part of a leader that sends heartbeats and counts the replies."""

    @abstractmethod
    def has_lease(self, me: Role) -> bool:
        """Returns True if no other leader can exist yet, provided that clock drift is within its bound."""

    @abstractmethod
    def start_round(self, me: Role, round_: int) -> None:
        """Sends a heartbeat to all peers."""

    @abstractmethod
    def count_rounds(self, me: Role) -> None:
        """Updates the latest heartbeat round that a quorum has acknowledged."""


@dataclass(slots=True)
class ReadBatch:
    """A batch of reads that are confirmed or refused together."""

    since: int
    """The timer tick at which the first read arrived."""
    tokens: list[Token] = field(default_factory=list)
    requesters: list[tuple[NodeId, int]] = field(default_factory=list)
    """The followers that requested a read index, each with the ID of its request."""
    round: int = 0
    """On a leader, the heartbeat round that confirms the reads."""
    index: int = 0
    confirmed: bool = False
    """True once a quorum has confirmed the heartbeat round. Only some engines set this flag, because their confirmed reads may still have
    to wait for an index.
    """
    asked_at: int = 0
    """On a follower, the timer tick at which the request was last sent to the leader."""


class Reads[Role: Leadership]:
    """The pending reads of one node."""

    def __init__(self, state: ElectedState[Role], rounds: HeartbeatRounds[Role]) -> None:
        self.state = state
        self.heartbeats = rounds
        self.is_lease_respected: Callable[[], bool] | None = None
        """An optional check by the host. It returns False if a peer has a shorter lease, and could vote while this node's is valid."""
        self.fresh = ReadBatch(0)
        """The reads that have been neither assigned to a heartbeat round nor sent to the leader."""
        self.rounds: deque[ReadBatch] = deque()
        """On a leader, the batches that are waiting for a quorum to confirm their heartbeat round, oldest first."""
        self.asked: dict[int, ReadBatch] = {}
        """On a follower, the batches that are waiting for the leader's response, by request ID."""
        self.asked_count = 0
        self.waiting_count = 0

    def add(self, token: Token, *, lease: bool) -> None:
        """Adds a read from one of this node's own clients."""
        state = self.state
        role = state.serving
        if role is not None:
            if lease:
                role.lease_read_at = state.now
                if self.heartbeats.has_lease(role) and (self.is_lease_respected is None or self.is_lease_respected()):
                    state.out.reads.append(ReadReady(token, state.commit))
                    return
        elif state.leader is None or lease:
            state.refuse(token, Reason.NOT_LEADER, state.leader)
            return
        if self.waiting_count >= state.options.waiting_reads_max:
            state.refuse(token, Reason.OVERLOADED, state.leader)
            return
        self._touch_fresh()
        self.fresh.tokens.append(token)
        self.waiting_count += 1

    def _touch_fresh(self) -> None:
        if not self.fresh.tokens and not self.fresh.requesters:
            self.fresh.since = self.state.timer

    # On the leader

    def on_read_index(self, sender: NodeId, message: ReadIndex) -> None:
        """Handles a follower's request for a read index."""
        if self.state.serving is None:
            self.state.send(sender, ReadIndexReply(message.id, -1))
        elif self.waiting_count < self.state.options.waiting_reads_max:
            self._touch_fresh()
            self.fresh.requesters.append((sender, message.id))
            self.waiting_count += 1

    def serve(self, me: Role) -> None:
        """Completes the confirmed reads, and starts a heartbeat round if one is needed.

        A round is needed if a periodic heartbeat is due, or if reads are waiting and no round for reads is in flight.
        """
        state = self.state
        if me.round_counting_due:
            self._confirm(me)
        due = state.now >= me.heartbeat_at
        fresh = self.fresh
        readable = bool(fresh.tokens or fresh.requesters) and state.rules.may_read(state.commit, me.first_index)
        if not due and (not readable or self.rounds):
            return
        round_ = state.rules.read_round(me.round)
        if readable:
            fresh.round, fresh.index = round_, state.commit
            self.rounds.append(fresh)
            self.fresh = ReadBatch(state.timer)
        self.heartbeats.start_round(me, max(round_, me.round + 1) if due else round_)
        self._confirm(me)

    def _confirm(self, me: Role) -> None:
        self.heartbeats.count_rounds(me)
        while self.rounds and self.rounds[0].round <= me.confirmed_round:
            self._complete(self.rounds.popleft())

    def _complete(self, waiting: ReadBatch) -> None:
        state = self.state
        index = waiting.index
        self.waiting_count -= len(waiting.tokens) + len(waiting.requesters)
        state.out.reads.extend([ReadReady(token, index) for token in waiting.tokens])
        for requester, request_id in waiting.requesters:
            state.send(requester, ReadIndexReply(request_id, index))

    # On a follower

    def ask(self) -> None:
        """Requests one read index from the leader for all reads that arrived in the current batch of inputs."""
        fresh, leader = self.fresh, self.state.leader
        if not fresh.tokens or leader is None:
            return
        self.asked_count += 1
        # The ID includes the incarnation, so that a late response from before a restart cannot match a new request.
        request_id = (self.state.incarnation << COUNTER_BITS) | self.asked_count
        fresh.asked_at = self.state.timer
        self.asked[request_id] = fresh
        self.fresh = ReadBatch(self.state.timer)
        self.state.send(leader, ReadIndex(request_id))

    def on_read_index_reply(self, message: ReadIndexReply) -> None:
        waiting = self.asked.pop(message.id, None)
        if waiting is None:
            return
        if message.index < 0:
            self._refuse(waiting)
        else:
            waiting.index = message.index
            self._complete(waiting)

    # On every node

    def tick(self) -> None:
        """Repeats the read index requests that are overdue. It also refuses the reads that have been pending for a whole
        election timeout.
        """
        if not self.waiting_count:
            return
        state, options = self.state, self.state.options
        limit = state.timer - options.election_ticks
        for request_id, waiting in list(self.asked.items()):
            if waiting.since <= limit:
                del self.asked[request_id]
                self._refuse(waiting)
            elif state.timer - waiting.asked_at >= options.read_retry_ticks and state.leader is not None:
                waiting.asked_at = state.timer
                state.send(state.leader, ReadIndex(request_id))
        while self.rounds and self.rounds[0].since <= limit:
            self._refuse(self.rounds.popleft())
        if (self.fresh.tokens or self.fresh.requesters) and self.fresh.since <= limit:
            self._refuse(self.fresh)
            self.fresh = ReadBatch(state.timer)

    def become_leader(self) -> None:
        """Moves the reads that this node had forwarded to the previous leader back into its own queue. As the new leader, this node
        confirms them itself.
        """
        for waiting in self.asked.values():
            self._touch_fresh()
            self.fresh.tokens.extend(waiting.tokens)
        self.asked.clear()

    def stop_leading(self) -> None:
        """Refuses the pending reads, which this node can no longer confirm."""
        for waiting in (*self.rounds, self.fresh):
            self._refuse(waiting)
        self.rounds.clear()
        self.fresh = ReadBatch(self.state.timer)

    def _refuse(self, waiting: ReadBatch) -> None:
        state = self.state
        leader = state.leader if state.leader != state.node else None
        self.waiting_count -= len(waiting.tokens) + len(waiting.requesters)
        for token in waiting.tokens:
            state.refuse(token, Reason.NOT_LEADER, leader)
        for requester, request_id in waiting.requesters:
            state.send(requester, ReadIndexReply(request_id, -1))
