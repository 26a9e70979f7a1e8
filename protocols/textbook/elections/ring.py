"""A ring of nodes that closes over those that are lost, and on which the winner of an election is announced.

The rules it keeps: a message goes to the next node that is not lost; one that did not arrive goes to the one after. Whoever gets a new
neighbour tells it the leader.

    message  from -> to           when                                  carries
    Elected  winner -> next node  it has won; each node passes it on    id: of the winner

The announcement takes n messages: it ends where it began."""

from dataclasses import dataclass

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import ElectionNode, Sends

NEXT, PREVIOUS = 1, -1
"""The two ways round the ring."""


@dataclass(frozen=True, slots=True)
class RingMessage(Message):
    """About the node `id`, on its way round."""

    id: int
    way: int = NEXT


@dataclass(frozen=True, slots=True)
class Elected(RingMessage):
    """This node leads."""


class RingNode(ElectionNode):
    def undelivered(self, message: Message) -> Sends:
        assert isinstance(message, RingMessage), message
        return self._pass_on(message)

    def _tell(self, peer: int) -> Sends:
        """Its new neighbour does."""
        news = [] if self.leader is None else self._pass_on(Elected(self.leader))
        return [send for send in news if send[0] == peer]

    def _pass_on(self, message: RingMessage) -> Sends:
        """To the next node on its way. If the node that it is about is lost, it ends at that node's place: nobody else would stop it."""
        place = self.ids.index(self.id)
        while True:
            place = (place + message.way) % len(self.ids)
            peer = self.ids[place]
            if peer not in self._lost:
                return [(peer, message)]
            if peer == message.id:
                return []

    def _give_way(self, message: RingMessage) -> Sends:
        """Pass on what a higher candidate says: this node need not begin by itself any more."""
        if message.id != self.leader:
            self._take_part()
        return self._pass_on(message)

    def _win(self) -> Sends:
        self._follow(self.id)
        return self._pass_on(Elected(self.id))

    def _on_elected(self, message: Elected) -> Sends:
        return [] if message.id == self.id else self._on_winner(message.id, self._pass_on(message))
