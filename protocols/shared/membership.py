"""Membership changes (Ongaro's thesis, chapter 4). They happen one at a time and take effect when they are appended.

A change is one entry that contains the complete new configuration. The previous change and an entry of the leader's own term must be
committed first. A new member joins as a learner and can become a voter once it has caught up. The promotion is automatic if
`Member.promote` is set.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace

from quorate.protocols.core import (
    NO_ORIGIN,
    AddLearner,
    Configuration,
    Entry,
    Kind,
    Member,
    MembershipChange,
    MoveMember,
    NodeId,
    PromoteLearner,
    Reason,
    RemoveMember,
    Token,
)
from quorate.protocols.core.values import RETIRED, RetireStorage
from quorate.protocols.shared.state import LeaderRole, LogState, NodeState


class FollowerTracker[Role: LeaderRole](ABC):
    """The part of a leader that tracks its followers."""

    @abstractmethod
    def on_changed(self, me: Role) -> None:
        """Starts tracking the members of a new configuration, and recounts quorums."""

    @abstractmethod
    def forget(self, me: Role, name: NodeId) -> None:
        """Discards the replication progress of a member whose disk was replaced. The entries that the member had acknowledged were lost
        with the old disk.
        """

    @abstractmethod
    def lag_reason(self, me: Role, name: NodeId) -> str:
        """Returns a message that explains how far a learner is behind. The string is empty if the learner has caught up."""


@dataclass(slots=True)
class PendingChange:
    """A membership change that this node has proposed and whose outcome is not known yet."""

    index: int
    term: int
    token: Token
    committed_term: int | None = None
    """The term of the entry that was committed at `index`. A snapshot can replace that entry before the change takes effect."""


class Membership[Role: LeaderRole](ABC):
    """Handles the membership changes that this node is asked to make, and reports their outcomes."""

    def __init__(self, state: NodeState[Role], followers: FollowerTracker[Role]) -> None:
        self.state = state
        self.followers = followers
        self.pending: list[PendingChange] = []
        """The pending membership changes, at most one for each term in which this node was the leader. A change stays in the list until
        some entry is committed at its index.
        """

    @property
    def in_effect(self) -> int:
        """The log index up to which all membership changes have taken effect."""
        return self.state.commit

    @abstractmethod
    def may_begin(self, me: Role) -> bool:
        """Returns True if the leader has finished taking over from its predecessor, so that it may start a membership change."""

    @abstractmethod
    def add_entry(self, me: Role, data: bytes) -> Entry:
        """Appends a new configuration to the log."""

    def reconfigure(self, change: MembershipChange, token: Token) -> None:
        state = self.state
        role = state.serving
        if role is None:
            state.refuse(token, Reason.NOT_LEADER, state.leader)
            return
        reason, detail = self._obstacle(role)
        changed: Configuration | None = None
        if reason is None:
            changed, reason, detail = self._changed(role, change)
        if changed is None:
            assert reason is not None, change
            state.refuse(token, reason, state.node, detail)
            return
        self._append(role, changed, token)

    def _obstacle(self, me: Role) -> tuple[Reason | None, str]:
        """Returns a refusal reason and a message if no change can be made at the moment, and (None, "") otherwise."""
        state = self.state
        if not state.rules.change_is_alone(state.configurations[-1], self.in_effect):
            return Reason.CHANGE_IN_FLIGHT, f"the change at index {state.configurations[-1].index} is not committed yet"
        if not self.may_begin(me):
            return Reason.CHANGE_IN_FLIGHT, "the new leader has not committed an entry of its own term yet; try again"
        return None, ""

    def _changed(self, me: Role, change: MembershipChange) -> tuple[Configuration | None, Reason | None, str]:
        """Returns (new configuration, None, "") if `change` is valid, and (None, refusal reason, message) otherwise."""
        current = self.state.configurations[-1]
        match change:
            case AddLearner(member):
                known = current.get(member.name)
                if known is not None and known.voter:
                    return None, Reason.BAD_CHANGE, f"{member.name} is already a voter; remove it first"
                obstacle = _number_obstacle(current, member)
                if obstacle:
                    return None, Reason.BAD_CHANGE, obstacle
                if known is not None and known.storage != member.storage:
                    self.followers.forget(me, member.name)
                return current.with_member(replace(member, voter=False)), None, ""
            case PromoteLearner(name):
                known = current.get(name)
                if known is None or known.voter:
                    return None, Reason.BAD_CHANGE, f"{name} is not a learner"
                lag_reason = self._lag_reason(me, known)
                if lag_reason:
                    return None, Reason.NOT_CAUGHT_UP, lag_reason
                return current.with_member(replace(known, voter=True, promote=False)), None, ""
            case RemoveMember(name) | RetireStorage(name):
                known = current.get(name)
                if known is None:
                    return None, Reason.BAD_CHANGE, f"{name} is not a member"
                if current.voters == {name}:
                    return None, Reason.BAD_CHANGE, f"{name} is the last voter"
                if isinstance(change, RemoveMember):
                    return current.without(name), None, ""
                retired = replace(known, storage=known.storage + RETIRED, voter=False, promote=known.voter or known.promote)
                return current.with_member(retired), None, ""
            case MoveMember(name, peer, client):
                known = current.get(name)
                if known is None:
                    return None, Reason.BAD_CHANGE, f"{name} is not a member"
                moved = replace(known, peer_address=peer or known.peer_address, client_address=client or known.client_address)
                return current.with_member(moved), None, ""
            case _:
                return None, Reason.BAD_CHANGE, f"this engine does not support {type(change).__name__}"

    def _lag_reason(self, me: Role, learner: Member) -> str:
        return f"{learner.name} has lost writes" if learner.storage.endswith(RETIRED) else self.followers.lag_reason(me, learner.name)

    def _append(self, me: Role, changed: Configuration, token: Token | None) -> None:
        state = self.state
        entry = self.add_entry(me, changed.encode())
        state.adopt_configurations([entry])
        self.followers.on_changed(me)
        if token is not None:
            self.pending.append(PendingChange(entry.index, entry.term, token))
        names = ",".join(member.name if member.voter else f"{member.name}(learner)" for member in changed.members)
        state.note("configuration_appended", index=entry.index, members=names)

    def promote_caught_up(self, me: Role) -> None:
        """Promotes a learner that is marked for promotion and has caught up. It is called once per batch of inputs."""
        configuration = self.state.configurations[-1]
        if len(configuration.voters) == len(configuration.members) or self._obstacle(me)[0] is not None:
            return
        for member in configuration.members:
            if member.promote and not member.voter and not self._lag_reason(me, member):
                self._append(me, configuration.with_member(replace(member, voter=True, promote=False)), None)
                return

    def record_commits(self) -> None:
        """Records which entries were committed in the places of the pending changes."""
        for pending in self.pending:
            if pending.committed_term is None and pending.index <= self.state.commit:
                pending.committed_term = self.state.log.term_at(pending.index)

    def settle(self, committed_from: int) -> None:
        """Reports the outcomes of the changes that were decided after index `committed_from`."""
        state, in_effect = self.state, self.in_effect
        for configuration in state.configurations:
            if committed_from < configuration.index <= in_effect:
                state.note("configuration_committed", index=configuration.index)
        # Configurations before the last committed one are no longer needed, because a truncation never reaches them.
        while len(state.configurations) > 1 and state.configurations[1].index <= in_effect:
            state.configurations.pop(0)
        while self.pending and self.pending[0].index <= in_effect:
            self.record_commits()
            pending = self.pending.pop(0)
            if pending.committed_term == pending.term:
                state.out.done.append(pending.token)
            elif pending.committed_term is not None:
                state.refuse(pending.token, Reason.SUPERSEDED, state.leader)


class LogMembership[Role: LeaderRole](Membership[Role]):
    """Membership changes for engines in which followers copy the leader's log."""

    def __init__(self, state: LogState[Role], followers: FollowerTracker[Role]) -> None:
        super().__init__(state, followers)
        self.log_state = state

    def may_begin(self, me: Role) -> bool:
        return self.state.rules.own_term_committed(self.state.commit, me.first_index)

    def add_entry(self, me: Role, data: bytes) -> Entry:
        return self.log_state.log.add(self.log_state.own_term(), NO_ORIGIN, Kind.CONFIGURATION, data)


def _number_obstacle(current: Configuration, joining: Member) -> str:
    """Returns an error message if the joining member's numeric ID is already taken, and an empty string otherwise.

    The ID identifies a member's proposals. A member with a new disk needs a new ID, and no ID is reused during the lifetime of the group.
    """
    free = "no number is free" if current.free_number is None else f"{current.free_number} is free"
    if joining.number in current.former:
        return f"number {joining.number} belonged to a former member; {free}"
    for other in current.members:
        if other.number == joining.number and (other.name, other.storage) != (joining.name, joining.storage):
            owner = "the member's previous disk" if other.name == joining.name else other.name
            return f"number {joining.number} belongs to {owner}; {free}"
    return ""
