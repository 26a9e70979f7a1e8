"""Leader election on a unidirectional ring.

Source: Chang and Roberts, "An Improved Algorithm for Decentralized Extrema-Finding in Circular Configurations of Processes" (1979).

A candidate's ID travels around the ring. A node forwards IDs that are higher than its own and discards lower ones. Only the highest ID
returns to its sender, which has then won.

A node sends `Candidate` with its own ID to the next node when it loses its leader or discards a lower ID. When its own ID returns, the node
announces its victory with `Elected` (see ring.py).

If all n nodes start at once, the worst case is n(n + 1)/2 messages, which occurs when each node is followed by the next lower one. The best
case is 2n - 1, and the average over all orders is n(1 + 1/2 + ... + 1/n). Announcing the winner takes another n messages.
"""

from dataclasses import dataclass

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import Sends
from quorate.protocols.textbook.elections.ring import Elected, RingMessage, RingNode


@dataclass(frozen=True, slots=True)
class Candidate(RingMessage):
    """Nominates a node as the leader. The field `id` is that node's ID."""


class ChangRoberts(RingNode):
    def elect(self) -> Sends:
        self._join_election()
        return self._forward(Candidate(self.id))

    def receive(self, sender: int, message: Message) -> Sends:
        match message:
            case Candidate(id) if id > self.id:
                return self._defer_to(message)
            case Candidate(id) if id < self.id:
                return [] if self.electing else self.elect()
            case Candidate():
                return self._win() if self.electing else []
            case Elected():
                return self._on_elected(message)
        return []
