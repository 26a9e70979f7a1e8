"""The end of a turn: go on with the phase, count, report outcomes, replicate.

Everything that arrived in a turn shares one batch in the log and one proposal per follower; its entries are packed once.
"""

from quorate.protocols.shared.membership import LogMembership
from quorate.protocols.shared.outcomes import Outcomes, take_removed
from quorate.protocols.shared.reads import Reads
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.zab.discovery import Discovery
from quorate.protocols.zab.following import Following
from quorate.protocols.zab.handover import Handover
from quorate.protocols.zab.leading import Leading
from quorate.protocols.zab.roles import BROADCAST, Follower, Leader
from quorate.protocols.zab.state import State


class Turn:
    """What is to be done before the batch ends."""

    def __init__(
        self,
        state: State,
        following: Following,
        snapshots: Snapshots,
        discovery: Discovery,
        leading: Leading,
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
        """A leader's turn. Whether its removal is committed: it led until now."""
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
            take_removed(state, me.peers)  # they were told of their removal just now, if they could be
        if removed:
            self._hand_on(me)
        return removed

    def follow(self) -> None:
        """Everybody else's turn."""
        state = self.state
        if isinstance(state.role, Follower):
            self.following.flush(state.role)
            self.reads.ask()
        self.outcomes.report()
        state.write_received(self.snapshots.blobs)

    def _hand_on(self, me: Leader) -> None:
        """Our removal is committed: let the best of the voters take over at once, and everybody else follow it."""
        best = max(sorted(self.state.configuration.voters), key=lambda name: me.peers[name].match)
        if me.peers[best].match == self.state.log.last:
            self.handover.dismiss(me, best, best)
            self.handover.release(me, best)
