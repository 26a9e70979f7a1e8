"""The KRaft core: the transition table for fetching. Elections, requests and the end of a batch of inputs are in
protocols/shared/voting/core.

A node sends nothing in an epoch that it started until that epoch and its own vote are durable. A leader therefore always has a durable
epoch, and may serve fetches while its own log is still being synced.
"""

from random import Random

from quorate.protocols.core import Configuration, Entry, InvalidMessage, Message, NodeId, Snapshot
from quorate.protocols.kraft.fetching import KRaftFollowerHandler
from quorate.protocols.kraft.leading import KRaftLeaderHandler
from quorate.protocols.kraft.messages import (
    BeginQuorumEpoch,
    Diverging,
    EndQuorumEpoch,
    Fenced,
    Fetch,
    Fetched,
    FetchSnapshot,
    SnapshotId,
)
from quorate.protocols.kraft.options import KRaftOptions
from quorate.protocols.kraft.roles import Fetcher, Follower, KRaftState
from quorate.protocols.kraft.rules import Rules
from quorate.protocols.shared.progress import CatchUp
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.voting.ballots import HardState
from quorate.protocols.shared.voting.commit_tracker import CommitTracker
from quorate.protocols.shared.voting.core import TermCore
from quorate.protocols.shared.voting.handover import Handover
from quorate.protocols.shared.voting.state import Leader


class KRaft(TermCore[Fetcher]):
    """One node of a KRaft group. The package docstring describes the protocol."""

    rules = Rules()
    """The safety rules. A test can replace them in a subclass, to show that each rule is necessary."""
    from_leader = (Fetched, Diverging, SnapshotId, BeginQuorumEpoch)
    leading: KRaftLeaderHandler
    following: KRaftFollowerHandler

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: KRaftOptions,
        rng: Random,
        incarnation: int,
        promise: HardState | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        state = KRaftState(node, members, options, self.rules, Follower(), rng, incarnation, promise, snapshot, entries)
        commits, snapshots = CommitTracker(state, new_fetcher), Snapshots(state)
        handover = Handover(state, lambda to: state.send(to, EndQuorumEpoch(state.term, (to,))))
        leading, following = KRaftLeaderHandler(state, commits), KRaftFollowerHandler(state, snapshots)
        super().__init__(state, commits, snapshots, handover, leading, following, Follower)

    # Events

    due_ticks = 1

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        state = self.state
        state.pass_time(elapsed, turns)
        if self.succession.tick():
            state.note("quorum_lost")
            assert isinstance(state.role, Leader), state
            self.leading.end_epoch(state.role)
            self.succession.become_follower(state.term, None)

    def receive(self, sender: NodeId, message: Message) -> None:
        match message:
            case Fetch() | Fetched() | Diverging() | SnapshotId() | FetchSnapshot() | BeginQuorumEpoch() | EndQuorumEpoch() | Fenced():
                if message.epoch == self.state.term or self.is_of_our_term(sender, message.epoch, message):
                    self._dispatch(sender, message)
            case _:
                self.hear(sender, message)

    def tell_term(self, sender: NodeId, message: Message) -> None:
        if isinstance(message, Fetch | BeginQuorumEpoch):
            self.state.send_after_sync(sender, Fenced(self.state.term))

    def _dispatch(self, sender: NodeId, message: Message) -> None:
        """Dispatches a message of the current epoch according to the node's role."""
        state = self.state
        if isinstance(message, self.from_leader) and not isinstance(state.role, Leader):
            self.succession.follow(sender)
        match state.role, message:
            case Leader() as me, Fetch():
                self.leading.on_fetch(me, sender, message)
            case Follower() as me, Fetched():
                self.following.on_fetched(me, sender, message)
            case Follower() as me, Diverging():
                self.following.on_diverging(me, sender, message, self.succession.led_terms)
            case Follower() as me, SnapshotId():
                self.following.on_snapshot_id(me, sender, message)
            case Follower() as me, BeginQuorumEpoch():
                self.following.on_begin(me)
            case Leader() as me, FetchSnapshot():
                self.leading.on_fetch_snapshot(me, sender, message)
            case _, Fetch():
                state.send_after_sync(sender, Fenced(state.term))
            case Follower(leader=leader), EndQuorumEpoch() if leader == sender:
                self._on_end(message)
            case Follower(leader=leader), Fenced() if leader == sender:
                self._lose_leader()
            case Leader(), Fetched() | Diverging() | SnapshotId() | BeginQuorumEpoch():
                raise InvalidMessage(f"{sender} claims to be the leader of epoch {state.term}, but this node is the leader of that epoch")
            case _:
                # A late message that was meant for a previous role. It is safe to ignore, because a new leader announces itself to its
                # followers.
                pass

    def _on_end(self, message: EndQuorumEpoch) -> None:
        """Handles the leader's resignation or a leadership transfer.

        The preferred successor starts an election immediately. The other voters do so after a short delay.
        """
        if message.preferred and message.preferred[0] == self.state.node:
            self.succession.on_handover()
        else:
            self._lose_leader()

    def _lose_leader(self) -> None:
        """Schedules an election after a short delay, because the leader of the current epoch is gone. The node fetches nothing until the
        next epoch.
        """
        self.succession.become_follower(self.state.term, None)
        self.elections.leader_lost()


def new_fetcher(last: int, timer: int, catch_up: CatchUp) -> Fetcher:
    """Returns the leader's initial record of a follower's replication progress."""
    return Fetcher(heard=timer, catch_up=catch_up)
