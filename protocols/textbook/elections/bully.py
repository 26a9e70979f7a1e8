"""The bully algorithm: the highest ID that responds in time wins. Garcia-Molina, "Elections in a Distributed Computing System" (1982).

A node that starts an election contacts all nodes with higher IDs. If none responds in time, it has won and notifies all nodes. If one
responds, that node continues the election, and the initiator waits for the winner.

    message   from -> to                 when
    Election  node -> all higher nodes   it has lost its leader, or it knows no leader and a lower node started an election
    Answer    higher node -> initiator   immediately, to show that a higher node is alive
    Victory   winner -> all others       no higher node responded in time
    Victory   leader -> one node         that node started an election or has returned

With n nodes, the election takes n - 1 messages if the highest node starts it. It takes n(n - 1)/2 Election messages if the lowest node
does, because every contacted node starts its own election. The algorithm depends on timing. A node whose response is late is presumed dead,
which results in two leaders.
"""

from dataclasses import dataclass

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import ElectionNode, Sends

ANSWER_TICKS = 10
"""How long to wait for a response. It must exceed a healthy peer's response time, including pauses. With 10 ms ticks, this is 0.1 s."""


@dataclass(frozen=True, slots=True)
class Election(Message):
    """Asks whether a node with a higher ID is alive."""


@dataclass(frozen=True, slots=True)
class Answer(Message):
    """Reports that the sender is alive and continues the election."""


@dataclass(frozen=True, slots=True)
class Victory(Message):
    """Announces that the sender is the leader."""


class Bully(ElectionNode):
    _answered = False
    """True if a node with a higher ID has responded."""
    _ticks_left = 0

    def elect(self) -> Sends:
        self._join_election()
        self._answered, self._ticks_left = False, ANSWER_TICKS
        higher: Sends = [(peer, Election()) for peer in self.ids if peer > self.id]
        return higher or self._win()

    def tick(self) -> Sends:
        if self.electing and not self._answered:
            self._ticks_left -= 1
            if self._ticks_left <= 0:
                return self._win()
        return super().tick()

    def receive(self, sender: int, message: Message) -> Sends:
        match message:
            case Election() if self.leader == self.id:
                return [(sender, Victory())]
            case Election():
                knows = self.electing or self.leader is not None
                return [(sender, Answer()), *([] if knows else self.elect())]
            case Answer():
                self._answered = True
            case Victory():
                return self._on_winner(sender, [])
        return []

    def _announce_leader(self, peer: int) -> Sends:
        return [(peer, Victory())] if self.leader == self.id else []

    def _win(self) -> Sends:
        self._follow(self.id)
        return [(peer, Victory()) for peer in self.ids if peer != self.id]
