"""Leader election on a bidirectional ring.

Source: Hirschberg and Sinclair, "Decentralized Extrema-Finding in Circular Configurations of Processors" (1980).

In phase k, a candidate probes the 2**k nodes on each side. A node with a higher ID discards the probe, and otherwise the last node that the
probe reaches replies. A candidate that receives both replies has the highest ID among those nodes, and starts the next phase. A probe that
returns to its candidate has travelled around the whole ring, so that candidate has won.

A `Probe` carries the candidate's ID, the phase and the number of remaining hops, which each forwarding node decrements. A `Reply` carries
the candidate's ID and the phase back to the candidate. The winner announces its victory with `Elected` (see ring.py).

The election takes fewer than 8n(1 + log2 n) messages, with the logarithm rounded up. A candidate in phase k > 0 had the highest ID among
the 2**(k - 1) nodes on each side, so there are at most n/(2**(k - 1) + 1) such candidates. Each candidate causes at most 4 * 2**k messages,
which is fewer than 8n per phase in total.
"""

from dataclasses import dataclass, replace

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import Sends
from quorate.protocols.textbook.elections.ring import NEXT, PREVIOUS, Elected, RingMessage, RingNode


@dataclass(frozen=True, slots=True)
class Probe(RingMessage):
    """Checks whether any node within `hops` hops has a higher ID."""

    phase: int = 0
    hops: int = 1


@dataclass(frozen=True, slots=True)
class Reply(RingMessage):
    """Reports that no probed node in that direction has a higher ID."""

    phase: int = 0


class HirschbergSinclair(RingNode):
    _phase = 0
    _replies: frozenset[int] = frozenset()
    """The directions from which the replies of this phase have arrived."""

    def elect(self) -> Sends:
        self._join_election()
        return self._start_phase(0)

    def receive(self, sender: int, message: Message) -> Sends:
        match message:
            case Probe(id) if id < self.id:
                return [] if self.electing else self.elect()
            case Probe(id) if id == self.id:
                return self._win() if self.electing else []
            case Probe(id, way, phase, hops) if hops == 1:
                return self._defer_to(Reply(id, -way, phase))
            case Probe():
                return self._defer_to(replace(message, hops=message.hops - 1))
            case Reply(id) if id != self.id:
                return self._forward(message)
            case Reply() if self.electing and message.phase == self._phase:
                self._replies |= {message.way}
                return self._start_phase(self._phase + 1) if len(self._replies) == 2 else []
            case Elected():
                return self._on_elected(message)
        return []

    def _start_phase(self, phase: int) -> Sends:
        self._phase, self._replies = phase, frozenset()
        return [send for way in (NEXT, PREVIOUS) for send in self._forward(Probe(self.id, way, phase, 2**phase))]
