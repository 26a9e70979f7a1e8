"""Phase 2 at the proposer: assign values to slots, count votes, and determine the chosen values.

Slots are opened in order, and at most `alpha` are open at a time. A slot gets the value that phase 1 reported for it. If none was reported,
a slot below the highest reported one gets a no-op, and any other slot gets the next proposal. Votes arrive in any order, so slots are
chosen in any order. Only the chosen prefix without gaps is committed and applied ("Paxos Made Simple", section 3).
"""

from quorate.protocols.core import NO_ORIGIN, Configuration, Entry, Kind, NodeId, Reason, proposed_again
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.preparing import Prepares
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.log import HEADER_SIZE
from quorate.protocols.shared.quorum import majority


class Proposals:
    """Proposes values in this node's own ballot."""

    def __init__(self, state: PaxosState, acceptor: Acceptor, prepares: Prepares) -> None:
        self.state = state
        self.acceptor = acceptor
        self.prepares = prepares

    # Opening slots

    def may_open(self, me: Leader, slot: int) -> bool:
        """Returns True if the slot is within `alpha` slots of the commit index and a quorum of its acceptors has promised this ballot."""
        state = self.state
        if not state.rules.may_open(slot, state.commit, state.options.alpha):
            return False
        configuration = state.governing(slot)
        return self.is_prepared(me, configuration) and state.decides(configuration)

    def is_prepared(self, me: Leader, configuration: Configuration) -> bool:
        """Returns True if a quorum of the given configuration has promised this ballot. Once the result is True, it stays True for the rest
        of the ballot.
        """
        if configuration.index in me.prepared or (me.prepared and not self.state.rules.prepares_each()):
            return True
        if not self.prepares.has_quorum(me.phase, configuration):
            return False
        me.prepared.add(configuration.index)
        return True

    def open_all(self, me: Leader) -> None:
        """Assigns slots to the waiting values. It stops when `alpha` slots are open, or when phase 1 is incomplete for the next slot. It is
        called once per batch of inputs.
        """
        state, phase = self.state, me.phase
        ballot, rules = state.ballot, state.rules
        while self.may_open(me, slot := me.opened + 1):
            if slot <= phase.end and rules.proposes_reported():
                reported = phase.reported.pop(slot, None)
                if reported is None:
                    state.note("gap_filled", slot=slot)
                    self._open(me, Entry(slot, ballot, NO_ORIGIN, Kind.NOOP, b""))
                else:
                    self._open(me, proposed_again(reported, ballot))
                    state.adopt_configurations([reported] if slot in state.log.changes else [])
            elif me.opening_due:
                me.opening_due = False
                self._open(me, Entry(slot, ballot, NO_ORIGIN, Kind.NOOP, b""))
            elif me.waiting:
                self._open_run(me, slot)
            elif slot < state.configurations[-1].index + state.options.alpha and state.configurations[-1].index:
                # The new configuration governs only after `alpha` more slots. Fill those slots with no-ops, or an idle group would never
                # reach that point.
                self._open(me, Entry(slot, ballot, NO_ORIGIN, Kind.NOOP, b""))
            else:
                break
        if me.batch_bytes:
            me.batches.append((me.opened, me.batch_bytes))
            me.batch_bytes = 0
        if rules.own_vote_counts(durable=False):
            me.voted = me.opened
        self.extend(me, again=False)

    def _open_run(self, me: Leader, first: int) -> None:
        """Assigns slots to the waiting proposals, stopping at the `alpha` limit or where the governing configuration changes."""
        state = self.state
        ballot, waiting = state.ballot, me.waiting
        last = first + len(waiting) - 1
        if state.governing(first) is not state.configurations[-1]:
            last = first
        elif not state.rules.may_open(last, state.commit, state.options.alpha):
            last = max(first, state.commit + state.options.alpha)
        run: list[Entry] = []
        for slot in range(first, last + 1):
            token, data = waiting.popleft()
            me.batch_bytes += len(data) + HEADER_SIZE
            run.append(Entry(slot, ballot, token, Kind.COMMAND, data))
        me.opened = last
        state.log.vote_all(run)

    def own_votes(self, me: Leader, durable: list[Entry]) -> None:
        """Records that the given votes of this node have become durable. Slots are opened, written and synced in order."""
        if durable and durable[-1].term == self.state.ballot:
            me.voted = max(me.voted, durable[-1].index)

    def _open(self, me: Leader, entry: Entry) -> None:
        me.opened = entry.index
        self.state.log.vote(entry)

    def open_change(self, me: Leader, data: bytes) -> Entry:
        """Assigns the next slot to a configuration, ahead of any waiting proposal."""
        entry = Entry(me.opened + 1, self.state.ballot, NO_ORIGIN, Kind.CONFIGURATION, data)
        assert self.may_open(me, entry.index), (self.state, entry)
        self._open(me, entry)
        return entry

    def extend(self, me: Leader, *, again: bool) -> None:
        """Runs phase 1 with the acceptors of the next slot if a quorum of them has not promised yet.

        The prepare covers all slots from the next slot on. It is sent immediately, and again with each heartbeat round until a quorum has
        responded.
        """
        state, phase, slot = self.state, me.phase, me.opened + 1
        if not state.rules.may_open(slot, state.commit, state.options.alpha):
            return
        configuration = state.governing(slot)
        if not self.is_prepared(me, configuration) and (again or me.extended_to != configuration.index):
            me.extended_to = configuration.index
            for name in sorted(configuration.voters - {state.node} - phase.complete.keys()):
                self.prepares.ask(phase, name, max(phase.expected.get(name, 0), slot), hand_over=False)

    # Counting votes

    def count_beyond(self, me: Leader, name: NodeId, first: int, last: int) -> None:
        """Records a node's votes in this ballot for a range of slots, when the node has not voted in some earlier slot."""
        bit = me.bits.get(name, 0)
        for slot in range(max(first, self.state.commit + 1), min(last, me.opened) + 1):
            me.beyond[slot] = me.beyond.get(slot, 0) | bit

    def choose(self, me: Leader) -> None:
        """Advances the commit index over the contiguous chosen slots."""
        state = self.state
        upto = {me.bits.get(name, 0): peer.match for name, peer in me.peers.items()}
        upto[me.bits.get(state.node, 0)] = me.voted
        if len(state.configurations) == 1 and not me.beyond:
            commit = self._chosen_upto(me, upto)
        else:
            commit = self._chosen_one_by_one(me, upto)
        if commit == state.commit:
            return
        state.choose(commit)
        me.committed(commit)

    def _chosen_upto(self, me: Leader, upto: dict[int, int]) -> int:
        """Returns the highest slot up to which a quorum has voted. It is used when all open slots belong to the same configuration.

        `upto` maps each acceptor's bit in the voter mask to the end of that acceptor's contiguous votes in this ballot.
        """
        state = self.state
        (configuration,) = state.configurations
        voters, needed = self._mask(configuration), majority(len(configuration.voters))
        for slot in sorted(set(upto.values()), reverse=True):
            if slot <= state.commit:
                break
            if state.rules.is_chosen(_voted(upto, slot), voters, needed):
                return min(slot, me.opened)
        return state.commit

    def _chosen_one_by_one(self, me: Leader, upto: dict[int, int]) -> int:
        """Returns the highest slot up to which all slots are decided, checking one slot at a time.

        This is needed when some acceptors have gaps in their votes, or when the open slots belong to several configurations.
        """
        state, rules = self.state, self.state.rules
        chosen = state.commit
        for slot in range(state.commit + 1, max(min(me.opened, max(upto.values())), *me.beyond, 0) + 1):
            governing = state.governing(slot)
            acks = _voted(upto, slot) | me.beyond.get(slot, 0)
            if not rules.is_chosen(acks, self._mask(governing), majority(len(governing.voters))):
                continue
            if slot == chosen + 1:
                chosen = slot
            elif slot in me.beyond and slot not in me.chosen:
                me.chosen.add(slot)
                state.note("chosen_out_of_order", slot=slot, commit=state.commit)
        me.beyond = {slot: acks for slot, acks in me.beyond.items() if slot > chosen}
        me.chosen = {slot for slot in me.chosen if slot > chosen}
        return chosen

    def _mask(self, configuration: Configuration) -> int:
        return sum(1 << member.number for member in configuration.members if member.voter)

    def stop(self, me: Leader, ballot: int) -> None:
        """Settles the proposals after this node has stepped down.

        A proposal without a slot is refused. A proposal with a slot may still be chosen, but only in that slot.
        """
        state, log = self.state, self.state.log
        for token, _ in me.waiting:
            state.refuse(token, Reason.NOT_LEADER, state.leader)
        entries = [log.get(slot) for slot in range(state.commit + 1, me.opened + 1)]
        own = [entry for entry in entries if entry is not None and entry.kind == Kind.COMMAND and entry.term == ballot]
        self.acceptor.orphans.add(own, {ballot})
        state.drop_proposed_configurations()


def _voted(upto: dict[int, int], slot: int) -> int:
    """Returns the bit mask of the acceptors whose contiguous votes reach the slot."""
    return sum(bit for bit, end in upto.items() if end >= slot)
