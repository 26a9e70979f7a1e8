"""Phase 1 at the proposer: prepare one ballot for all slots that are not known to be chosen, and collect the reports.

See "Paxos Made Simple", sections 2.2 and 3. Nothing is proposed for a slot until a quorum of its governing configuration has promised
("Reconfiguring a State Machine", 2010). A quorum of the first configuration is needed to become the leader, and a quorum of each later
configuration is needed before the leader opens that configuration's first slot.
"""

from quorate.protocols.core import Configuration, Entry, NodeId
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.messages import Prepare, Promise
from quorate.protocols.multipaxos.roles import Leader, PhaseOne, Preparing
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.log import unpack_votes
from quorate.protocols.shared.quorum import majority


class Prepares:
    """Runs phase 1 for this node's own ballots."""

    def __init__(self, state: PaxosState, acceptor: Acceptor) -> None:
        self.state = state
        self.acceptor = acceptor

    def begin(self, me: Preparing) -> None:
        """Starts phase 1. This node first reports its own votes, and that report counts once the node's promise is durable."""
        state = self.state
        for slot in range(state.commit + 1, state.log.last + 1):
            entry = state.log.get(slot)
            if entry is not None:
                self._report(me.phase, state.node, entry)
        self.ask_acceptors(me)

    def ask_acceptors(self, me: Preparing) -> None:
        """Sends `Prepare` to each acceptor of the next `alpha` slots that has not received it. A newly learned configuration can add
        acceptors.
        """
        state = self.state
        voters = state.present.voters | state.governing(state.commit + state.options.alpha).voters
        for name in sorted(voters - {state.node} - me.phase.expected.keys()):
            self.ask(me.phase, name, state.commit + 1, hand_over=me.hand_over)

    def ask(self, phase: PhaseOne, name: NodeId, first: int, *, hand_over: bool) -> None:
        """Requests the next part of an acceptor's phase 1 report.

        The first request is sent only after the ballot is durable. Otherwise this node could lose the ballot in a crash, create it again
        after the restart, and count a promise from the first attempt.
        """
        state = self.state
        phase.expected[name] = first
        message = Prepare(state.ballot, first, hand_over)
        state.send_after_promise(name, message)

    def on_promise(self, phase: PhaseOne, sender: NodeId, message: Promise, *, hand_over: bool) -> bool:
        """Processes one part of a report, and returns whether that part was expected."""
        state = self.state
        if phase.expected.get(sender) != message.first and sender not in phase.complete:
            return False
        votes = unpack_votes(message.votes, message.first, message.through, state.ballot, state.options.gap_max)
        if sender not in phase.complete:
            for entry in votes:
                self._report(phase, sender, entry)
            self._learn(message, votes)
            if message.through < message.last:
                self.ask(phase, sender, message.through + 1, hand_over=hand_over)
                return True
        phase.complete[sender] = phase.complete.get(sender, 0) + 1
        return True

    def _learn(self, message: Promise, votes: list[Entry]) -> None:
        """Learns the values that the reporting node knows to be chosen, so that they do not have to be proposed again."""
        state = self.state
        if isinstance(state.role, Preparing):
            for entry in votes:
                if entry.index == state.commit + 1 and entry.index <= message.commit:
                    self.acceptor.learn(entry)

    def _report(self, phase: PhaseOne, acceptor: NodeId, entry: Entry) -> None:
        """Stores a reported vote if its slot still needs a proposal and no vote with a higher ballot has been reported for that slot."""
        role = self.state.role
        if entry.index <= (role.opened if isinstance(role, Leader) else self.state.commit):
            return
        known = phase.reported.get(entry.index)
        if known is None or self.state.rules.outvotes(entry, known):
            phase.reported[entry.index] = entry
        phase.end = max(phase.end, entry.index)

    def has_quorum(self, phase: PhaseOne, configuration: Configuration) -> bool:
        """Returns True if a quorum of the configuration has promised this ballot and reported all of its votes."""
        rules = self.state.rules
        return rules.prepared(rules.count_promises(phase.complete, configuration), majority(len(configuration.voters)))

    def own_promise(self, phase: PhaseOne) -> None:
        """Counts this node's own promise once the ballot is durable."""
        if self.state.rules.own_promise_counts(durable=self.state.promise_durable):
            phase.complete[self.state.node] = 1
