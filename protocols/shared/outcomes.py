"""What a higher commit index decides: changes of the members, truncated proposals, and who is no member any more.

For engines whose followers' logs become like their leader's.
"""

from typing import Generic, TypeVar

from quorate.protocols.core import NodeId
from quorate.protocols.shared.membership import LogMembership, Role
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.state import LogState

Peer = TypeVar("Peer")


class Outcomes(Generic[Role]):
    """Reports each outcome once."""

    def __init__(self, state: LogState[Role], membership: LogMembership[Role], snapshots: Snapshots) -> None:
        self.state = state
        self.membership = membership
        self.snapshots = snapshots
        self.reported = state.commit
        """The commit index up to which outcomes were reported."""

    def report(self) -> bool:
        """All up to the commit index. Whether the removal of this node, which leads, is among them."""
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


def take_removed(state: LogState[Role], peers: dict[NodeId, Peer]) -> list[tuple[NodeId, Peer]]:
    """Take those out of a leader's peers whose removal is committed."""
    if state.configurations[-1].index > state.commit:
        return []
    members = state.configuration.names
    return [(name, peers.pop(name)) for name in list(peers) if name not in members]
