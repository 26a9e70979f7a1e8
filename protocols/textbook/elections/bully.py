"""The bully algorithm: the highest id that answers in time leads. Garcia-Molina, "Elections in a Distributed Computing System" (1982).

The rule: whoever begins asks all nodes with higher ids. If none answers in time, it has won and tells everybody. If one answers, that one
carries on, and the asker waits for the winner.

    message   from -> to                   when
    Election  a node -> all higher ones    it has lost its leader, or a lower one asked and it knows no leader
    Answer    asked -> asker               at once: a higher node lives
    Victory   winner -> all others         no higher node answered in time
    Victory   leader -> one node           that asked, or came back

With n nodes it takes n - 1 messages if the highest begins, and n(n - 1)/2 Elections if the lowest does: all that are asked begin, too.

It relies on time: a node whose answer is late is taken for dead, and then two lead."""

from dataclasses import dataclass

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import ElectionNode, Sends

ANSWER_TICKS = 10
"""How long to wait for an answer. Longer than a healthy peer ever takes, pauses included: with ticks of 10 ms, a tenth of a second."""


@dataclass(frozen=True, slots=True)
class Election(Message):
    """Does anybody higher live?"""


@dataclass(frozen=True, slots=True)
class Answer(Message):
    """I do, and carry on."""


@dataclass(frozen=True, slots=True)
class Victory(Message):
    """I lead."""


class Bully(ElectionNode):
    _answered = False
    """Somebody higher lives."""
    _ticks_left = 0

    def elect(self) -> Sends:
        self._take_part()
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

    def _tell(self, peer: int) -> Sends:
        return [(peer, Victory())] if self.leader == self.id else []

    def _win(self) -> Sends:
        self._follow(self.id)
        return [(peer, Victory()) for peer in self.ids if peer != self.id]
