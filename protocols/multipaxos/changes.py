"""Membership changes in Multi-Paxos. They follow protocols/shared/membership, but each change is delayed by `alpha` slots.

A change takes effect when two conditions hold. First, the new configuration governs every undecided slot, which happens `alpha` slots after
the slot that contains the change. Second, a quorum of that configuration has recorded on disk that all earlier slots are chosen, so the
group can continue without the removed members even after a crash. Only then may the next change start, so at most two consecutive
configurations govern the open slots.
"""

from dataclasses import replace

from quorate.protocols.core import Configuration, Entry
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.membership import FollowerTracker, Membership
from quorate.protocols.shared.quorum import majority


class WindowMembership(Membership[Leader]):
    """Handles the membership changes that this node is asked to make, and reports their outcomes."""

    def __init__(self, state: PaxosState, followers: FollowerTracker[Leader], proposals: Proposals) -> None:
        super().__init__(state, followers)
        self.state: PaxosState = state
        self.proposals = proposals

    @property
    def in_effect(self) -> int:
        """The index of the latest configuration that has taken effect."""
        state, me = self.state, self.state.serving
        if me is None:
            return state.governed
        if len(state.configurations) == 1 and state.configurations[0].index <= me.took_effect:
            return me.took_effect  # The common case.
        for configuration in reversed(state.configurations):
            if configuration.index <= state.governed and self._is_known(me, configuration):
                me.took_effect = configuration.index
                break
        return me.took_effect

    @property
    def in_force(self) -> Configuration:
        """The latest configuration, except that a voter whose promotion has not taken effect yet is shown as a learner.

        Otherwise an operator might shut down another node in the belief that the new voter already counts towards the quorum.
        """
        known = self.state.configurations
        latest = known[-1]
        if len(known) == 1 or latest.index <= self.in_effect:
            return latest
        early = latest.voters - known[-2].voters
        return replace(latest, members=tuple(replace(member, voter=False) if member.name in early else member for member in latest.members))

    def _is_known(self, me: Leader, configuration: Configuration) -> bool:
        """Returns True if the group no longer needs the members of earlier configurations.

        This is the case once a quorum of the given configuration has recorded on disk that the slots of all earlier configurations are
        decided.
        """
        state = self.state
        if not configuration.index:
            return True
        end = configuration.index + state.options.alpha - 1
        known = {**me.known, state.node: state.known_durable}
        count = sum(known.get(name, 0) >= end for name in configuration.voters)
        return state.rules.took_effect(count, majority(len(configuration.voters)))

    def may_begin(self, me: Leader) -> bool:
        """Returns True if a membership change could get a slot now.

        All values reported in phase 1 must have been proposed again, and fewer than `alpha` slots must be open.
        """
        return me.opened >= me.phase.end and self.proposals.may_open(me, me.opened + 1)

    def add_entry(self, me: Leader, data: bytes) -> Entry:
        return self.proposals.open_change(me, data)
