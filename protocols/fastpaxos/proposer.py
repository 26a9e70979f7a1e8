"""The proposer: sends this node's values directly to the acceptors, and resends each value until it is chosen.

A value is sent for one fast round at a time. When a later round starts, the proposer waits until all slots before that round are decided.
If none of them contains the value, no earlier vote can choose it, so it is safe to resend (`may_propose_again` in rules.py).
"""

from collections.abc import Iterable
from dataclasses import dataclass

from quorate.protocols.core import Entry, Kind, Reason, Token
from quorate.protocols.fastpaxos.messages import Values
from quorate.protocols.fastpaxos.stage import FastRound
from quorate.protocols.fastpaxos.state import FastState
from quorate.protocols.fastpaxos.voting import FastVoting
from quorate.protocols.shared.log import HEADER_SIZE, pack, packed_size

# A value that has won no slot after this many election timeouts is abandoned, and its outcome is uncertain.
GIVE_UP_TIMEOUTS = 10


@dataclass(slots=True)
class PendingValue:
    """A value that this node has proposed and that is not yet known to be chosen."""

    data: bytes
    since: int
    sent_for: tuple[int, int] | None = None
    """The round for which the value was last sent, as (ballot, round number)."""
    sent_at: int = 0


class Proposer:
    """Tracks the client proposals that this node submits in fast rounds. In classic rounds, the Multi-Paxos code handles the leader's
    proposals instead.
    """

    def __init__(self, state: FastState, voting: FastVoting) -> None:
        self.state = state
        self.voting = voting
        self.pending: dict[Token, PendingValue] = {}
        self.bytes = 0
        self._checked_round: tuple[int, int] | None = None
        self._next_check_at = 0
        self._fresh: list[Token] = []

    def add(self, data: bytes, token: Token) -> None:
        size = len(data) + HEADER_SIZE
        if self.bytes + size > self.state.options.uncommitted_bytes_max:
            self.state.refuse(token, Reason.OVERLOADED, self.state.leader)
            return
        self.bytes += size
        self.pending[token] = PendingValue(data, self.state.timer)
        self._fresh.append(token)

    def settle(self) -> None:
        """Forgets the values that have been chosen."""
        if self.voting.chosen:
            for origin in self.voting.chosen:
                self._drop(origin)
            self.voting.chosen.clear()

    def on_snapshot_installed(self) -> None:
        """Abandons all pending values after a snapshot was installed. The node cannot tell whether the snapshot includes them, so their
        outcome is uncertain.
        """
        self.pending.clear()
        self._fresh.clear()
        self.bytes = 0

    def _drop(self, token: Token) -> None:
        pending = self.pending.pop(token, None)
        if pending is not None:
            self.bytes -= len(pending.data) + HEADER_SIZE

    def due(self, stage: FastRound) -> list[Token]:
        """Returns the tokens of the values to send now.

        New values are always included. A value is also resent periodically if it is overdue or was last sent for an earlier round.
        """
        state, current = self.state, (stage.ballot, stage.number)
        fresh, self._fresh = self._fresh, []
        if current == self._checked_round and state.timer < self._next_check_at:
            return [token for token in fresh if token in self.pending]
        due: list[Token] = []
        lost = state.fast_rules.may_propose_again(state.commit, stage.first)
        is_in_transit = any(map(state.is_in_transit, state.present.voters))
        for token, pending in list(self.pending.items()):
            if state.timer - pending.since >= GIVE_UP_TIMEOUTS * state.options.election_ticks:
                self._drop(token)
                state.note("value_given_up", origin=token)
            elif pending.sent_for == current:
                if state.timer - pending.sent_at >= state.fast_options.repropose_ticks and not is_in_transit:
                    due.append(token)
            elif pending.sent_for is None or lost:
                if pending.sent_for is not None:
                    state.note("value_proposed_again", origin=token)
                due.append(token)
        self._next_check_at = state.timer + max(1, state.fast_options.repropose_ticks // 2)
        # Until it is safe to resend the values that won no slot, the check is repeated after every batch of inputs.
        self._checked_round = current if lost else None
        return due

    def flush(self) -> None:
        """Sends the values that are due. It is called once per batch of inputs."""
        state, stage = self.state, self.voting.stage
        if not self.pending or stage is None or (state.serving is not None and not stage.is_fast):
            return
        tokens = self.due(stage)
        if not stage.is_fast:
            self._flush_classic(stage, tokens)
            return
        values = self.take(stage, tokens)
        if not values:
            return
        for message in self._messages(stage, values):
            for name in sorted(state.present.voters - {state.node}):
                state.send(name, message)
        self.voting.vote(values)

    def _flush_classic(self, stage: FastRound, tokens: list[Token]) -> None:
        """Forwards this node's pending values to the leader while there is no fast round. This applies only to values that have been sent
        before. New proposals are refused.
        """
        state = self.state
        for token in [token for token in tokens if self.pending[token].sent_for is None]:
            self._drop(token)
            state.refuse(token, Reason.NOT_LEADER, state.leader)
        values = self.take(stage, [token for token in tokens if token in self.pending])
        if values and state.leader is not None and state.leader != state.node:
            for message in self._messages(stage, values):
                state.send(state.leader, message)

    def take(self, stage: FastRound, tokens: Iterable[Token]) -> list[Entry]:
        """Marks the values as sent for this round, and returns them as entries."""
        values: list[Entry] = []
        for token in tokens:
            pending = self.pending[token]
            pending.sent_for, pending.sent_at = (stage.ballot, stage.number), self.state.timer
            values.append(Entry(0, stage.ballot, token, Kind.COMMAND, pending.data))
        return values

    def _messages(self, stage: FastRound, values: list[Entry]) -> list[Values]:
        parts: list[list[Entry]] = [[]]
        size = 0
        for value in values:
            size += packed_size(value)
            if parts[-1] and size > self.state.options.accept_bytes_max:
                parts.append([])
                size = packed_size(value)
            parts[-1].append(value)
        return [Values(stage.ballot, stage.number, stage.first, stage.through, pack(part)) for part in parts]
