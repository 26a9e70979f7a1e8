"""Election on a ring with one direction. Chang and Roberts, "An Improved Algorithm for Decentralized Extrema-Finding in Circular
Configurations of Processes" (1979).

The rule: a candidate's id goes round the ring; a node passes on higher ids than its own and stops lower ones. Only the highest comes home,
and has won.

    message    from -> to              when                                          carries
    Candidate  a node -> next node     it has lost its leader, or stops a lower id   id: its own
    Candidate  any node -> next node   the id is higher than its own                 id: the same
    Elected    winner -> next node     its own id has come home (see ring.py)        id: of the winner

If all n nodes begin at once, it takes n(n + 1)/2 messages at worst, when each node is followed by the next lower one, 2n - 1 at best, and
n(1 + 1/2 + ... + 1/n) on average over all orders; and n to announce the winner."""

from dataclasses import dataclass

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import Sends
from quorate.protocols.textbook.elections.ring import Elected, RingMessage, RingNode


@dataclass(frozen=True, slots=True)
class Candidate(RingMessage):
    """This node would lead."""


class ChangRoberts(RingNode):
    def elect(self) -> Sends:
        self._take_part()
        return self._pass_on(Candidate(self.id))

    def receive(self, sender: int, message: Message) -> Sends:
        match message:
            case Candidate(id) if id > self.id:
                return self._give_way(message)
            case Candidate(id) if id < self.id:
                return [] if self.electing else self.elect()
            case Candidate():
                return self._win() if self.electing else []
            case Elected():
                return self._on_elected(message)
        return []
