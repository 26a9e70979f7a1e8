"""The work at the end of a batch of inputs: advance the commit index, report outcomes, open slots, replicate, and return the effects.

All inputs in a batch share one log write and one accept per follower, and the values are packed once.
"""

from quorate.protocols.core import FAST, Effects, original
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.changes import WindowMembership
from quorate.protocols.multipaxos.handover import Handover
from quorate.protocols.multipaxos.leading import PaxosLeaderHandler
from quorate.protocols.multipaxos.messages import Chosen
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Follower, Leader
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.log import pack
from quorate.protocols.shared.reads import Reads


class Turn:
    """Performs the work at the end of each batch of inputs, and tracks which outcomes have been reported."""

    def __init__(
        self,
        state: PaxosState,
        acceptor: Acceptor,
        proposals: Proposals,
        leading: PaxosLeaderHandler,
        reads: Reads[Leader],
        membership: WindowMembership,
        handover: Handover,
    ) -> None:
        self.state = state
        self.acceptor = acceptor
        self.proposals = proposals
        self.leading = leading
        self.reads = reads
        self.membership = membership
        self.handover = handover
        self.settled = state.commit
        """The commit index up to which outcomes have been reported."""
        self.took_effect = state.governed
        """The index up to which the outcomes of membership changes have been reported. Changes take effect later than other entries."""

    def lead(self, me: Leader) -> bool:
        """Performs the leader's work at the end of a batch of inputs.

        Returns True if this node must step down because it is not an acceptor of the next slot.
        """
        state = self.state
        self.proposals.choose(me)
        self.settle()
        removed = not state.decides(state.present) and state.present.index <= self.membership.in_effect
        if removed:
            self._transfer_after_removal(me)
        elif self.handover.running is None:
            self.membership.promote_caught_up(me)
        self.proposals.open_all(me)
        self.leading.follow_governing(me)
        if not removed:
            self.handover.advance(me)
        self.reads.serve(me)
        out, log = state.out, state.log
        if log.fresh:
            out.entries = log.unwritten()
            out.packed = pack(out.entries)
        self.leading.replicate(me, out.entries, out.packed)
        return removed

    def follow(self) -> None:
        """Finishes a batch of inputs on a non-leader. It sends replies, forwards reads, reports outcomes and writes received entries."""
        state = self.state
        if isinstance(state.role, Follower):
            self.acceptor.flush(state.role)
            self.reads.ask()
        self.settle()
        entries = state.out.entries = state.log.unwritten()
        if entries:
            packed = self.acceptor.blobs.take(entries[0].index, entries[-1].index)
            state.out.packed = pack(entries) if packed is None else packed

    def _transfer_after_removal(self, me: Leader) -> None:
        """Hands leadership to the most up-to-date acceptor after this leader has been removed from the group. The group then does not have
        to wait for an election timeout (Raft thesis 3.10, 4.2.2).
        """
        best = max(sorted(self.state.present.voters), key=lambda name: me.peers[name].match)
        self.handover.dismiss(me, best)

    def settle(self) -> None:
        """Reports the outcomes of the requests whose slots are at or below the commit index."""
        state = self.state
        if state.commit > self.settled:
            self.settled = state.commit
            self.membership.record_commits()
            if self.acceptor.orphans:
                self.acceptor.settle_orphans()
        effect = self.membership.in_effect
        if effect > self.took_effect:
            before, self.took_effect = self.took_effect, effect
            self.membership.settle(before)
            if isinstance(state.role, Leader) and len(state.configurations) == 1:
                self._forget_removed(state.role)

    def _forget_removed(self, me: Leader) -> None:
        """Stops tracking removed members once they are no longer acceptors of any open slot. Each of them is first sent the
        commit index.
        """
        state = self.state
        members = state.configuration.names
        for name, peer in list(me.peers.items()):
            if name not in members:
                state.send(name, Chosen(state.ballot, min(peer.match, state.commit)))
                del me.peers[name]

    def close(self) -> Effects | None:
        """Returns the effects of the current batch of inputs, or None if there are none."""
        state, out = self.state, self.state.out
        state.log.entries.free()
        if state.commit > state.delivered:
            out.committed = [
                entry if entry.kind < FAST else original(entry) for entry in state.log.slice(state.delivered + 1, state.commit)
            ]
            state.delivered = state.commit
        if state.unsaved or state.save_due or out.snapshot is not None:
            out.promise = state.promise()
            state.mark_known(out.serial)
        if state.unsaved:
            state.unsaved = False
            state.promise_serial = out.serial
        if out.writes:
            state.log.mark_written(out.serial, out.entries)
            state.time_write()
        elif not out.acts:
            return None
        state.out = Effects(out.serial + 1)
        return out
