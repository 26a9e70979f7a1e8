"""Election on a ring with two directions. Hirschberg and Sinclair, "Decentralized Extrema-Finding in Circular Configurations of
Processors" (1980).

The rule: in phase k a candidate asks the 2**k nodes on either side. A node with a higher id stops the question; the last one that it
reaches answers it. A candidate with both answers is the highest among those it asked, and begins the next phase. A question that comes
home has gone round the whole ring: its candidate has won.

    message  from -> to                       when                                                carries
    Probe    candidate -> both neighbours     a phase begins                                      id: its own; phase; hops: how far it goes
    Probe    any node -> next one on the way  its id is lower, and there are hops left            the same, with one hop less
    Reply    the last one asked -> back       its id is lower, too                                id: the candidate's; phase
    Elected  winner -> next node              its own question has come home (see ring.py)        id: of the winner

It takes less than 8n(1 + log2 n) messages, with the logarithm rounded up. A candidate of phase k > 0 was the highest among 2**(k - 1) nodes
on either side, so there are at most n/(2**(k - 1) + 1) of them. Each causes at most 4 * 2**k messages: less than 8n in each phase."""

from dataclasses import dataclass, replace

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import Sends
from quorate.protocols.textbook.elections.ring import NEXT, PREVIOUS, Elected, RingMessage, RingNode


@dataclass(frozen=True, slots=True)
class Probe(RingMessage):
    """Is anybody higher, as far as this goes?"""

    phase: int = 0
    hops: int = 1


@dataclass(frozen=True, slots=True)
class Reply(RingMessage):
    """Nobody is, that way."""

    phase: int = 0


class HirschbergSinclair(RingNode):
    _phase = 0
    _replies: frozenset[int] = frozenset()
    """The ways that this phase's answers came."""

    def elect(self) -> Sends:
        self._take_part()
        return self._ask(0)

    def receive(self, sender: int, message: Message) -> Sends:
        match message:
            case Probe(id) if id < self.id:
                return [] if self.electing else self.elect()
            case Probe(id) if id == self.id:
                return self._win() if self.electing else []
            case Probe(id, way, phase, hops) if hops == 1:
                return self._give_way(Reply(id, -way, phase))
            case Probe():
                return self._give_way(replace(message, hops=message.hops - 1))
            case Reply(id) if id != self.id:
                return self._pass_on(message)
            case Reply() if self.electing and message.phase == self._phase:
                self._replies |= {message.way}
                return self._ask(self._phase + 1) if len(self._replies) == 2 else []
            case Elected():
                return self._on_elected(message)
        return []

    def _ask(self, phase: int) -> Sends:
        self._phase, self._replies = phase, frozenset()
        return [send for way in (NEXT, PREVIOUS) for send in self._pass_on(Probe(self.id, way, phase, 2**phase))]
