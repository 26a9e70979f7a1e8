"""The work at the end of a batch of inputs: advance the phase, count commits, report outcomes and replicate.

All inputs in a batch share one log write and one proposal per follower, and the entries are packed once.
"""

from quorate.protocols.shared.membership import LogMembership
from quorate.protocols.shared.outcomes import Outcomes, take_removed
from quorate.protocols.shared.reads import Reads
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.zab.discovery import Discovery
from quorate.protocols.zab.following import ZabFollowerHandler
from quorate.protocols.zab.handover import Handover
from quorate.protocols.zab.leading import ZabLeaderHandler
from quorate.protocols.zab.roles import BROADCAST, Follower, Leader
from quorate.protocols.zab.state import ZabState


class Turn:
    """Performs the work at the end of each batch of inputs."""

    def __init__(
        self,
        state: ZabState,
        following: ZabFollowerHandler,
        snapshots: Snapshots,
        discovery: Discovery,
        leading: ZabLeaderHandler,
        reads: Reads[Leader],
        membership: LogMembership[Leader],
        handover: Handover,
    ) -> None:
        self.state = state
        self.following = following
        self.snapshots = snapshots
        self.discovery = discovery
        self.leading = leading
        self.reads = reads
        self.membership = membership
        self.handover = handover
        self.outcomes = Outcomes(state, membership, snapshots)

    def lead(self, me: Leader) -> bool:
        """Performs the leader's work at the end of a batch of inputs. Returns True if it must step down because its removal has been
        committed.
        """
        state, leading = self.state, self.leading
        self.discovery.advance(me)
        leading.count_commits(me)
        removed = self.outcomes.report()
        if state.serving is not None and not removed:
            if self.handover.running is not None:
                self.handover.advance(me)
            else:
                self.membership.promote_caught_up(me)
        if me.phase == BROADCAST:
            self.reads.serve(me)
        elif state.now >= me.heartbeat_at:
            leading.start_round(me, me.round + 1)
        state.write_own(me)
        leading.replicate(me, state.out.entries, state.out.packed)
        if len(me.peers) >= len(state.configurations[-1].members):
            take_removed(state, me.peers)  # The removed members have just been notified of their removal, if they were reachable.
        if removed:
            self._transfer_after_removal(me)
        return removed

    def follow(self) -> None:
        """Finishes a batch of inputs on a non-leader. It sends replies, forwards reads, reports outcomes and writes received entries."""
        state = self.state
        if isinstance(state.role, Follower):
            self.following.flush(state.role)
            self.reads.ask()
        self.outcomes.report()
        state.write_received(self.snapshots.blobs)

    def _transfer_after_removal(self, me: Leader) -> None:
        """Transfers leadership to the most up-to-date voter after this leader's removal has been committed, and tells the other
        followers.
        """
        best = max(sorted(self.state.configuration.voters), key=lambda name: me.peers[name].match)
        if me.peers[best].match == self.state.log.last:
            self.handover.dismiss(me, best, best)
            self.handover.release(me, best)
