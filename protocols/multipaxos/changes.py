"""Changes of members as slots: the shared rules of membership, seen through the window.

A change took effect when its configuration governs every slot not chosen yet, alpha slots after its own, and a quorum of it has on disk
that all before is chosen, so that it can go on, after a crash too, without those whom it left out. Only then may the next change begin. So
of the slots that are open at most two neighbouring configurations decide.
"""

from dataclasses import replace

from quorate.protocols.core import Configuration, Entry
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.multipaxos.state import State
from quorate.protocols.shared.membership import Followers, Membership
from quorate.protocols.shared.quorum import majority


class Changes(Membership[Leader]):
    """Changes asked of this node, and their outcome."""

    def __init__(self, state: State, followers: Followers[Leader], proposals: Proposals) -> None:
        super().__init__(state, followers)
        self.state: State = state
        self.proposals = proposals

    @property
    def in_effect(self) -> int:
        """The index of the latest configuration that took effect."""
        state, me = self.state, self.state.serving
        if me is None:
            return state.governed
        if len(state.configurations) == 1 and state.configurations[0].index <= me.took_effect:
            return me.took_effect  # as nearly always
        for configuration in reversed(state.configurations):
            if configuration.index <= state.governed and self._is_known(me, configuration):
                me.took_effect = configuration.index
                break
        return me.took_effect

    @property
    def in_force(self) -> Configuration:
        """The latest configuration, but whoever became a voter by a change that has yet to take effect is a learner still: until then
        nobody may go because that one votes."""
        known = self.state.configurations
        latest = known[-1]
        if len(known) == 1 or latest.index <= self.in_effect:
            return latest
        early = latest.voters - known[-2].voters
        return replace(latest, members=tuple(replace(one, voter=False) if one.name in early else one for one in latest.members))

    def _is_known(self, me: Leader, configuration: Configuration) -> bool:
        """Whether a quorum of it could go on without those before: it has on disk that all they had to decide is chosen."""
        state = self.state
        if not configuration.index:
            return True
        end = configuration.index + state.options.alpha - 1
        known = {**me.known, state.node: state.known_durable}
        count = sum(known.get(name, 0) >= end for name in configuration.voters)
        return state.rules.took_effect(count, majority(len(configuration.voters)))

    def may_begin(self, me: Leader) -> bool:
        """Whether a change could get a slot now: all that was reported has its own again, and the window is not full."""
        return me.opened >= me.phase.end and self.proposals.may_open(me, me.opened + 1)

    def add_entry(self, me: Leader, data: bytes) -> Entry:
        return self.proposals.open_change(me, data)
