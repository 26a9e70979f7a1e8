"""Acceptor and learner: make promises, report votes, vote, and learn the chosen values.

See "Paxos Made Simple", sections 2.2 and 2.3, and section 3 for phase 1 over all slots at once. Snapshots replace compacted slots.
"""

from collections.abc import Callable

from quorate.protocols.core import FAST, NUMBER_MAX, Entry, InvalidMessage, Message, NodeId, Reason, Snapshot, first_term, proposed_again
from quorate.protocols.multipaxos.messages import Accept, Accepted, Chosen, Heartbeat, HeartbeatReply, Preempted, Prepare, Promise
from quorate.protocols.multipaxos.roles import Follower, Leader
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.log import ReceivedBlobs, pack, packed_size, unpack_received
from quorate.protocols.shared.progress import SnapshotTransfer
from quorate.protocols.shared.snapshots import TruncatedProposals


def pack_votes(vote_in: Callable[[int], Entry | None], first: int, last: int, bytes_max: int) -> tuple[bytes, int]:
    """Packs as many votes from slot `first` to `last` as fit in a message, but at least one. Also returns the last slot that is covered."""
    votes: list[Entry] = []
    through, size = first - 1, 0
    for slot in range(first, last + 1):
        entry = vote_in(slot)
        if entry is not None:
            size += packed_size(entry)
            if votes and size > bytes_max:
                break
            votes.append(entry)
        through = slot
    return pack(votes), through


class Acceptor:
    """Acts as the acceptor and learner in ballots that other nodes own."""

    def __init__(self, state: PaxosState) -> None:
        self.state = state
        self.blobs = ReceivedBlobs()
        """The packed values received in the current batch of inputs, which can be written to the log without being packed again."""
        self.orphans = TruncatedProposals()
        self.snapshot_transfers: dict[NodeId, SnapshotTransfer] = {}
        """The snapshot transfers in progress to nodes that do not follow this node as their leader."""

    # Phase 1

    def promise(self, to: NodeId, message: Prepare) -> None:
        """Reports every vote from the requested slot on, in several parts if there are many. The reply is sent once the promise
        is durable.
        """
        state, log = self.state, self.state.log
        last = log.last if state.rules.reports_votes() else message.first - 1
        votes, through = pack_votes(log.get, message.first, last, state.options.accept_bytes_max)
        state.send_after_sync(to, Promise(message.ballot, message.first, through, last, state.commit, votes))

    def refuse(self, to: NodeId, ballot: int) -> None:
        """Notifies the proposer that its ballot is rejected, and reports the ballot that this acceptor has promised."""
        self.state.send_after_sync(to, Preempted(self.state.ballot, ballot))

    def send_snapshot(self, to: NodeId) -> None:
        """Streams the snapshot to a pre-candidate that needs slots which this node has already compacted.

        Otherwise the group could be stuck. Normally only a leader sends snapshots, but the pre-candidate might need the configuration in
        the snapshot before it can become the leader.
        """
        snapshot, transfer = self.state.snapshot, self.snapshot_transfers.get(to, SnapshotTransfer())
        if snapshot is not None and self.state.timer >= transfer.retry_at:
            transfer.begin(self.state, to, snapshot)
            self.snapshot_transfers[to] = transfer

    def on_transferred(self, to: NodeId, *, ok: bool) -> None:
        if to in self.snapshot_transfers:
            self.snapshot_transfers[to].end(self.state, ok=ok)

    # Phase 2

    def on_accept(self, me: Follower, message: Accept) -> None:
        state, log, ballot = self.state, self.state.log, message.ballot
        values = unpack_received(message.values, marked=True)
        first = values[0].index if values else 1
        if first < 1:
            raise InvalidMessage(f"slot numbers must be at least 1, got a value for slot {first}")
        if first > log.last + 1 + state.options.gap_max:
            # A leader's first accept to a peer starts above the leader's commit index, however far behind the peer is. A vote there would
            # leave a gap that no promise can report. The accept is therefore treated as lost, and the next heartbeat reply shows the leader
            # where to start.
            return
        for slot, entry in enumerate(values, first):
            if entry.index != slot or entry.term != ballot or entry.kind & FAST:
                raise InvalidMessage(
                    f"expected a classic-round value for slot {slot} in ballot {ballot}, got an entry of kind {entry.kind} for slot "
                    f"{entry.index} in ballot {entry.term}"
                )
        votes, commit, slots = 0, state.commit, log.entries
        for entry in values:
            slot = entry.index
            # A chosen slot already has this value, and a duplicate adds nothing.
            if slot > commit and ((known := slots.get(slot)) is None or known.term != ballot or known.kind & FAST):
                log.vote(entry)
                votes += 1
        if votes:
            first, last = values[0].index, values[-1].index
            self.blobs.keep(message.values if votes == len(values) == last - first + 1 else b"", first, last)
        self.advance(me)
        if values and values[-1].index > me.upto:
            me.beyond.append((max(values[0].index, me.upto + 1), values[-1].index))
        me.answer_due = True
        me.round = max(me.round, message.round)
        commit = state.rules.commit_to_believe(message.commit, me.upto)
        if commit > state.commit:
            state.choose(min(commit, log.filled))
            self.advance(me)

    def advance(self, me: Follower) -> None:
        """Advances the follower's `upto` field past all consecutive slots that have a vote in the leader's ballot."""
        slots, ballot = self.state.log.entries, self.state.ballot
        upto = max(me.upto, self.state.commit)
        while (entry := slots.get(upto + 1)) is not None and entry.term == ballot and not entry.kind & FAST:
            upto += 1
        me.upto = upto

    def follow(self, me: Follower) -> None:
        """Recomputes the end of this node's contiguous votes (`me.upto`) for the ballot of a new leader."""
        me.upto = self.state.commit
        self.advance(me)

    def on_heartbeat(self, me: Follower, sender: NodeId, message: Heartbeat) -> None:
        """Replies to a heartbeat immediately. The reply acknowledges no votes, so it does not have to wait for the disk."""
        state = self.state
        if message.number not in (0, state.number):
            if not 0 < message.number <= NUMBER_MAX:
                raise InvalidMessage(f"a member number must be between 1 and {NUMBER_MAX}, got {message.number}")
            state.number = message.number
            state.unsaved = True
        self.adopt_commit(me, message.commit)
        reply = self.heartbeat_reply(me, message)
        state.send_after_promise(sender, reply)

    def heartbeat_reply(self, me: Follower, message: Heartbeat) -> Message:
        return HeartbeatReply(self.state.ballot, message.round, me.upto, self.state.known_durable)

    def on_chosen(self, me: Follower, message: Chosen) -> None:
        self.adopt_commit(me, message.index)

    def adopt_commit(self, me: Follower, commit: int) -> None:
        """Adopts the leader's commit index, which the leader has capped at the last index that this node acknowledged.

        If the local log ends before that index, this node has lost votes that it had acknowledged. The index is then ignored, because the
        remaining votes may differ from the chosen values.
        """
        state = self.state
        if state.commit < commit <= state.log.filled:
            state.choose(commit)
            self.advance(me)

    def flush(self, me: Follower) -> None:
        """Sends one acknowledgement for all accepts in the current batch of inputs. The message waits until the votes are durable."""
        if not me.answer_due or me.leader is None:
            return
        state = self.state
        beyond = tuple((first, last) for first, last in me.beyond if last > me.upto)
        reply = Accepted(state.ballot, me.upto, beyond, me.round)
        if state.rules.accepted_after_sync():
            state.send_after_sync(me.leader, reply)
        else:
            state.send(me.leader, reply)
        me.answer_due = False
        me.beyond.clear()

    # Learning

    def learn(self, entry: Entry) -> None:
        """Records the chosen value of the next slot. The value is stored as a vote in the current ballot, which is safe because no later
        ballot can propose a different value.
        """
        state, log = self.state, self.state.log
        assert entry.index == state.commit + 1, (state, entry)
        known = log.get(entry.index)
        if known is None or (first_term(known), known.origin) != (first_term(entry), entry.origin):
            self.blobs.clear()
            log.vote(proposed_again(entry, state.ballot))
        state.choose(entry.index)

    def install(self, snapshot: Snapshot) -> bool:
        """Installs a peer's durable snapshot unless it is outdated. Returns True if the snapshot replaced the state."""
        state = self.state
        assert not isinstance(state.role, Leader), state
        replaced = state.rules.may_install(snapshot.index, state.commit)
        if replaced:
            state.log.reset(snapshot.index, snapshot.term)
            self.blobs.clear()
            self.orphans.on_snapshot_installed(snapshot.index)
            state.configurations = [snapshot.configuration]
            state.snapshot = state.out.snapshot = snapshot
            state.commit = snapshot.index
            state.note("snapshot_installed", index=snapshot.index)
        if isinstance(state.role, Follower):
            self.advance(state.role)
            state.role.answer_due = state.role.leader is not None
        return replaced

    def settle_orphans(self) -> None:
        """Refuses each of this node's proposals whose slot was won by another value. Such a proposal can never commit, because no proposal
        is assigned a second slot.
        """
        state = self.state
        for origin in self.orphans.settle(state.commit, state.log.term_at):
            state.refuse(origin, Reason.SUPERSEDED, state.leader)
