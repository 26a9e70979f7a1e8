"""Acceptor and learner in fast rounds: vote for each arriving value in the next free slot, announce the votes, and learn chosen values.

See Fast Paxos, sections 2.2 (phase 2b of a fast round) and 2.3 (uncoordinated recovery).
"""

from collections.abc import Iterable, Mapping

from quorate.protocols.core import FAST, NO_ORIGIN, Entry, InvalidMessage, Kind, NodeId, first_term, original
from quorate.protocols.fastpaxos.messages import Any, Close, Closed, Values, Voted
from quorate.protocols.fastpaxos.picking import pick
from quorate.protocols.fastpaxos.stage import FastRound
from quorate.protocols.fastpaxos.state import FastState
from quorate.protocols.fastpaxos.votes import Value, Vote, fast_vote, stage_of
from quorate.protocols.multipaxos.acceptor import Acceptor, pack_votes
from quorate.protocols.multipaxos.roles import Follower, Leader
from quorate.protocols.multipaxos.slots import proposed_in
from quorate.protocols.shared.log import packed_size, unpack_received

# Votes are announced as ranges of slots. A gap that is longer than this starts a new message.
GAP_MAX = 64
# Votes are kept for this many times `fast_window` slots below the commit index. They prove that a follower has a chosen value even if its
# acknowledgement is late.
WINDOWS_KEPT = 2
# A vote stores its round number in 32 bits. The number of the recovery round, which is one higher, must fit too.
STAGE_MAX = (1 << 32) - 1


class FastVoting:
    """One node's state in the fast rounds of its ballot."""

    def __init__(self, state: FastState, acceptor: Acceptor) -> None:
        self.state = state
        self.acceptor = acceptor
        self._stage: FastRound | None = None
        self.fresh: list[tuple[int, int, int]] = []
        """The votes cast during the current batch of inputs, as (round number, slot, value ID)."""
        self.noted = state.commit
        """The highest slot whose chosen value has been recorded by `note_chosen`."""
        self.chosen: list[int] = []
        """The IDs of the values that were chosen since the proposer last checked."""
        self._pruned = state.commit
        cast = [(entry.term, stage_of(entry) & ~1, entry.index) for entry in state.log.entries if entry.kind & FAST]
        self._last_vote_before_restart = max((vote for vote in cast if vote[0] == state.ballot), default=(0, 0, 0))
        """The local acceptor's last fast vote before the restart, as (ballot, round number, highest slot)."""
        self._announced_at = 0
        self._answered_close: Close | None = None

    @property
    def stage(self) -> FastRound | None:
        """The latest fast round of the current ballot, whether or not it has ended."""
        stage = self._stage
        return stage if stage is not None and stage.ballot == self.state.ballot else None

    @property
    def tail(self) -> tuple[int, int]:
        """A pair: the last fast round in which the local acceptor voted, and its highest slot with a vote in that round."""
        stage = self.stage
        kept = self._last_vote_before_restart[1:] if self._last_vote_before_restart[0] == self.state.ballot else (0, 0)
        if stage is None or stage.number == kept[0]:
            return kept
        return stage.number, stage.tail

    @property
    def is_full(self) -> bool:
        """True if values are waiting for a slot. This happens when the `fast_window` slots above the commit index are all taken."""
        stage = self.stage
        return stage is not None and bool(stage.waiting)

    # Acceptor

    def on_announcement(self, message: Any | Values) -> FastRound | None:
        """Handles the announcement of a fast round, from the coordinator or relayed by a proposer. Returns the current round."""
        state, stage = self.state, self.stage
        if message.ballot != state.ballot or (stage is not None and message.stage <= stage.number):
            return stage
        if not 0 < message.stage < STAGE_MAX:
            raise InvalidMessage(f"the stage of a fast round must be between 1 and {STAGE_MAX - 1}, got {message.stage}")
        stage = self._stage = FastRound(message.ballot, message.stage, message.first, message.through, following=message.first)
        self.note_chosen()
        if stage.is_fast and state.fast_rules.may_enter(stage.number, state.stage) and state.decides(state.present):
            # The acceptor must know the values that were chosen in this round's slots before it joined, because one of those values might
            # still arrive and must not get a second slot.
            known = [state.log.get(slot) for slot in range(max(stage.first, state.log.base), state.commit + 1)]
            stage.votes_here = all(entry is not None for entry in known)
            stage.chosen.update(entry.origin for entry in known if entry is not None)
        state.set_stage(stage.number)
        return stage

    def vote(self, values: Iterable[Entry]) -> None:
        """Votes for values in order of arrival. A value waits if no slot within `fast_window` of the commit index is free."""
        stage = self.stage
        if stage is None or not stage.votes_here:
            return
        room = self.state.options.uncommitted_bytes_max - stage.waiting_bytes
        for value in values:
            room -= packed_size(value)
            if room < 0:
                break  # The proposer will resend the value.
            stage.waiting.append(value)
            stage.waiting_bytes += packed_size(value)
            if value.origin not in stage.chosen:
                stage.data[value.origin] = value.data
        self.vote_for_waiting()

    def vote_for_waiting(self) -> None:
        """Assigns slots to the waiting values, up to `fast_window` slots above the commit index. This method is called again whenever more
        slots are decided.
        """
        state, stage = self.state, self.stage
        if stage is None or not stage.waiting or not stage.votes_here:
            return
        self.note_chosen()
        rules, waiting = state.fast_rules, stage.waiting
        last = min(stage.through, state.commit + state.fast_options.fast_window)
        while waiting:
            value = waiting[0]
            origin = value.origin
            if not rules.is_voted_for(voted=origin in stage.slots or origin in stage.chosen or origin in stage.proposed):
                slot = max(rules.next_slot(stage.following, state.commit), state.commit + 1)
                while self.cast(stage.number + 1, slot) is not None:
                    slot += 1  # This slot has a vote in a higher round, either the classic round or the recovery round.
                if slot > last:
                    break
                state.log.vote(fast_vote(slot, stage.ballot, stage.number, origin, value.data))
                stage.slots[origin] = slot
                stage.following = slot + 1
                stage.tail = max(stage.tail, slot)
                self.fresh.append((stage.number, slot, origin))
            waiting.popleft()
            stage.waiting_bytes -= packed_size(value)

    def accepted(self, slot: int) -> None:
        """Records that the coordinator's proposals fill all slots up to `slot`, so that the next arriving value gets a higher slot."""
        stage = self.stage
        if stage is not None:
            stage.following = max(stage.following, slot + 1)

    def note_proposed(self, last: int) -> None:
        """Marks the values that the coordinator has proposed, up to slot `last`, so that this acceptor casts no fast vote for them.

        Otherwise such a value could arrive late and take up a slot. This acceptor's later slot assignments would then differ from those of
        the other acceptors.
        """
        stage, log = self.stage, self.state.log
        if stage is not None and stage.votes_here:
            entries = (log.get(slot) for slot in range(self.state.commit + 1, last + 1))
            stage.proposed.update(entry.origin for entry in entries if entry is not None and proposed_in(entry, stage.ballot))

    def close(self, message: Close) -> bool:
        """Stops voting in a fast round. Returns True if the round belongs to the current ballot."""
        state, stage = self.state, self.stage
        if message.ballot != state.ballot:
            return False
        # This also closes the recovery round.
        state.set_stage(message.stage + 1)
        if stage is not None and stage.number <= message.stage:
            stage.votes_here = False
            stage.waiting.clear()
        return True

    def cast(self, stage: int, slot: int) -> Entry | None:
        """Returns this node's vote in the slot if it was cast in round `stage` or a higher round of this ballot, and None otherwise.

        A value that this node has learned to be chosen also counts as such a vote.
        """
        entry = self.state.log.get(slot)
        return entry if entry is not None and entry.term == self.state.ballot and stage_of(entry) >= stage else None

    def on_close(self, sender: NodeId, message: Close) -> None:
        """Reports this node's votes in the round that is being closed, in several parts if there are many.

        The reply is sent once the node has recorded on disk that it no longer votes in the round.
        """
        state, log = self.state, self.state.log
        if not self.close(message) or not state.rules.can_report(message.first, log.base):
            return
        if message == self._answered_close and state.is_in_transit(sender):
            return
        self._answered_close = message
        last = max(log.last, message.first - 1)
        votes, through = pack_votes(lambda slot: self.cast(message.stage, slot), message.first, last, state.options.accept_bytes_max)
        state.send_after_sync(sender, Closed(message.ballot, message.stage, message.first, through, last, votes))

    # Announcing votes

    def flush(self) -> None:
        """Announces the newly cast votes to all members. The messages are sent once the votes are durable."""
        if not self.fresh:
            return
        runs: list[tuple[int, int, list[int]]] = []
        for stage, slot, origin in sorted(self.fresh):
            if runs and runs[-1][0] == stage and slot - (runs[-1][1] + len(runs[-1][2])) <= GAP_MAX:
                _, first, origins = runs[-1]
                # A slot that is skipped in the fast round stays empty permanently. In the recovery round, a skipped slot has no meaning.
                origins.extend([NO_ORIGIN] * (slot - first - len(origins)))
                origins.append(origin)
            else:
                runs.append((stage, slot, [origin]))
        self.fresh.clear()
        after_sync = self.state.fast_rules.voted_after_sync()
        for number, first, origins in runs:
            self._announce_votes(Voted(self.state.ballot, number, first, tuple(origins)), after_sync=after_sync)

    def _announce_votes(self, message: Voted, *, after_sync: bool) -> None:
        state = self.state
        for name in state.configuration.names:
            if name == state.node:
                continue
            if after_sync:
                state.send_after_sync(name, message)
            else:
                state.send(name, message)

    def repeat_votes(self) -> None:
        """Repeats the votes for slots that are not known to be chosen, because the earlier announcement may have been lost."""
        state, stage = self.state, self.stage
        if stage is None or state.timer < self._announced_at + state.options.heartbeat_ticks:
            return
        self._announced_at = state.timer
        for number, table in ((stage.number, stage.votes), (stage.number + 1, stage.recovery_votes)):
            known = {slot: row[state.node] for slot, row in table.items() if slot > state.commit and state.node in row}
            slots = sorted(known)
            if slots:
                origins = tuple(known.get(slot, NO_ORIGIN) for slot in range(slots[0], slots[-1] + 1))
                self._announce_votes(Voted(stage.ballot, number, slots[0], origins), after_sync=False)

    def own_votes(self, durable: list[Entry]) -> None:
        """Records that the given fast votes of this node have become durable."""
        stage, state = self.stage, self.state
        if stage is None:
            return
        for entry in durable:
            number = stage_of(entry)
            if entry.term == stage.ballot and number in (stage.number, stage.number + 1):
                stage.record(state.node, number, entry.index, [entry.origin], 0)

    def on_voted(self, sender: NodeId, message: Voted) -> None:
        stage = self.stage
        if stage is not None and message.ballot == stage.ballot and message.stage in (stage.number, stage.number + 1):
            stage.record(sender, message.stage, message.first, message.origins, self.state.commit)

    # Learner

    def chosen_at(self, slot: int) -> int:
        """Returns the ID of the value that a fast quorum has voted for in the slot, or `NO_ORIGIN` if none is known."""
        stage = self.stage
        found = None if stage is None else stage.chosen_at(slot, self.state.governing(slot).voters, self.state.fast_rules)
        return NO_ORIGIN if found is None else found[0]

    def value(self, slot: int, origin: int) -> Entry | None:
        """Returns an entry for the slot that contains the value with the given ID (`origin`), or None if the value's data has not arrived.

        If the local log already has that value in the slot, the existing entry is returned.
        """
        stage, entry = self.stage, self.state.log.get(slot)
        assert stage is not None, self.state
        if entry is not None and (first_term(entry), entry.origin) == (stage.ballot, origin):
            return entry
        data = stage.data.get(origin)
        return None if data is None else Entry(slot, stage.ballot, origin, Kind.COMMAND, data)

    def learn(self) -> None:
        """Learns the next chosen values from the announced votes. On a leader, the coordinator does this instead."""
        state, log = self.state, self.state.log
        if isinstance(state.role, Leader) or self.stage is None:
            return
        before = state.commit
        while origin := self.chosen_at(state.commit + 1):
            slot = state.commit + 1
            value = self.value(slot, origin)
            if value is None:
                break
            if log.get(slot) is not value:
                self.acceptor.blobs.clear()
                # The value is chosen, so the owner of this ballot would propose the same value in this slot.
                log.vote(value)
            state.choose(slot)
        if state.commit > before and isinstance(state.role, Follower):
            self.acceptor.advance(state.role)

    def note_chosen(self) -> None:
        """Records the IDs of newly chosen values, and drops the votes that are no longer needed."""
        state, stage = self.state, self.stage
        if state.commit == self.noted:
            return
        for slot in range(max(self.noted, state.log.base) + 1, state.commit + 1):
            entry = state.log.get(slot)
            assert entry is not None, (state, slot)
            origin = entry.origin
            if origin:
                self.chosen.append(origin)
                if stage is not None:
                    stage.data.pop(origin, None)
                    if slot >= stage.first:
                        stage.chosen.add(origin)
        self.noted = state.commit
        if stage is not None and state.commit - self._pruned > state.fast_options.fast_window:
            stage.prune(state.commit - WINDOWS_KEPT * state.fast_options.fast_window)
            self._pruned = state.commit

    def on_snapshot_installed(self) -> None:
        """Stops voting in this fast round after a snapshot was installed. The node does not know which values were chosen in the slots that
        the snapshot covers.
        """
        if self._stage is not None:
            self._stage.votes_here = False
            self._stage.waiting.clear()
        self.noted = self.state.commit

    # Recovery

    def quorum_reports(self, low: int) -> tuple[range, dict[NodeId, Mapping[int, Vote]]]:
        """Returns the slots from `low` on for which a classic quorum has announced all its votes, together with those votes.

        A vote in a fast round is also a promise to cast no other vote in it, so it serves as a phase 1b message for the next round (2.2).
        """
        stage, state = self.stage, self.state
        assert stage is not None, state
        voters = state.governing(low).voters
        end, quorum = stage.complete_prefix(low, voters, state.fast_rules.recovery_quorum(len(voters)))
        slots = range(low, end + 1)
        round_ = (stage.ballot, stage.number)
        reports: dict[NodeId, Mapping[int, Vote]] = {
            name: {slot: Vote(round_, (stage.ballot, origin)) for slot in slots if (origin := stage.votes[slot][name])} for name in quorum
        }
        return slots, reports if slots else {}

    def pick(self, slots: range, reports: Mapping[NodeId, Mapping[int, Vote]]) -> dict[int, Value]:
        """Returns the values that may be proposed for these slots, given a quorum's reports."""
        state = self.state
        return pick(slots, reports, len(state.governing(slots[0]).voters), self.origins_below(slots[0]), state.fast_rules)

    def origins_below(self, slot: int) -> set[int]:
        """Returns the IDs of the values that already occupy a slot below the given one. These values were either chosen or proposed in this
        ballot.
        """
        log = self.state.log
        low = max(log.base, slot - 1 - 2 * self.state.options.alpha)
        return {entry.origin for at in range(low + 1, slot) if (entry := log.get(at)) is not None and entry.origin}

    def recover(self) -> None:
        """Performs uncoordinated recovery. In each slot that has collided, the acceptor picks a value from a quorum's votes and votes for
        it.
        """
        state, stage = self.state, self.stage
        if stage is None or not stage.votes_here or not state.fast_options.uncoordinated:
            return
        low = state.commit + 1
        voters = state.governing(low).voters
        if low in stage.recovered_slots or not stage.has_collided(low, voters, state.fast_rules):
            return
        slots, reports = self.quorum_reports(low)
        if not slots:
            return
        last = state.commit + state.fast_options.fast_window
        for slot, (_, origin) in self.pick(slots, reports).items():
            value = self.value(slot, origin)
            classic = proposed_in(state.log.get(slot), stage.ballot)
            fresh = not classic and slot not in stage.recovered_slots and origin not in stage.recovered
            if slot <= last and value is not None and fresh and stage.has_collided(slot, voters, state.fast_rules):
                state.note("recovers", slot=slot)
                state.log.vote(fast_vote(slot, stage.ballot, stage.number + 1, origin, original(value).data))
                stage.recovered.add(origin)
                stage.recovered_slots.add(slot)
                stage.tail = max(stage.tail, slot)
                self.fresh.append((stage.number + 1, slot, origin))


def values_of(message: Values) -> list[Entry]:
    """Returns the validated values in the message."""
    values = unpack_received(message.values)
    if any(value.kind != Kind.COMMAND or value.origin == NO_ORIGIN for value in values):
        raise InvalidMessage("a proposed value must be a command with a non-zero proposal ID")
    return values
