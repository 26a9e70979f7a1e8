"""The bully algorithm: the highest ID that responds in time wins. Garcia-Molina, "Elections in a Distributed Computing System" (1982).

A node that starts an election contacts all nodes with higher IDs. If none responds in time, it has won and notifies all nodes. If one
responds, that node continues the election, and the initiator waits for the winner.

The messages are:

- `Election` goes to all nodes with higher IDs. A node sends it when it loses its leader, or when it knows no leader and a node with a
  lower ID has started an election.
- `Answer` is the immediate reply to `Election`. It shows that a node with a higher ID is alive.
- `Victory` goes from the winner to all other nodes if no higher node has responded in time. The leader also sends it to any node that
  starts an election or becomes reachable again.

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
