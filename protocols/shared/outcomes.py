"""Reports the outcomes of membership changes and truncated proposals when the commit index advances.

This module is for engines in which followers copy the leader's log.
"""

from quorate.protocols.core import NodeId
from quorate.protocols.shared.membership import LogMembership
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.state import LeaderRole, LogState


class Outcomes[Role: LeaderRole]:
    """Reports the outcome of each membership change and each truncated proposal exactly once."""

    def __init__(self, state: LogState[Role], membership: LogMembership[Role], snapshots: Snapshots) -> None:
        self.state = state
        self.membership = membership
        self.snapshots = snapshots
        self.reported = state.commit
        """The commit index up to which outcomes have been reported."""

    def report(self) -> bool:
        """Reports all outcomes up to the commit index. Returns True if this node is the leader and its own removal has been committed."""
        state = self.state
        if state.commit == self.reported:
            return False
        assert state.commit > self.reported, (state, self.reported)
        before, self.reported = self.reported, state.commit
        self.membership.settle(before)
        self.snapshots.settle_orphans()
        if state.serving is None or state.configurations[-1].index > state.commit:
            return False
        return state.node not in state.configuration.voters


def take_removed[Role: LeaderRole, Peer](state: LogState[Role], peers: dict[NodeId, Peer]) -> list[tuple[NodeId, Peer]]:
    """Removes and returns the peers whose removal from the group has been committed."""
    if state.configurations[-1].index > state.commit:
        return []
    members = state.configuration.names
    return [(name, peers.pop(name)) for name in list(peers) if name not in members]
