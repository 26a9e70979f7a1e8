"""A ring of nodes that routes messages around unreachable nodes.

A message goes to the next reachable node. If delivery fails, the message goes to the node after that. A node that gets a new neighbour
tells that neighbour which node is the leader.

The winner of an election sends `Elected` with its own ID, and each node forwards the message. The announcement takes n messages, because it
ends where it started.
"""

from dataclasses import dataclass

from quorate.protocols.core import Message
from quorate.protocols.textbook.elections.node import ElectionNode, Sends

NEXT, PREVIOUS = 1, -1
"""The two directions around the ring."""


@dataclass(frozen=True, slots=True)
class RingMessage(Message):
    """A message that travels around the ring. The field `id` identifies the node that the message is about."""

    id: int
    way: int = NEXT


@dataclass(frozen=True, slots=True)
class Elected(RingMessage):
    """Announces the leader. The field `id` is the leader's node ID."""


class RingNode(ElectionNode):
    def undelivered(self, message: Message) -> Sends:
        assert isinstance(message, RingMessage), message
        return self._forward(message)

    def _announce_leader(self, peer: int) -> Sends:
        """Tells a returning peer which node is the leader, if that peer is this node's new neighbour."""
        announcements = [] if self.leader is None else self._forward(Elected(self.leader))
        return [send for send in announcements if send[0] == peer]

    def _forward(self, message: RingMessage) -> Sends:
        """Forwards a message to the next reachable node.

        A message about an unreachable node is dropped at that node's position in the ring, because it would otherwise circulate forever.
        """
        position = self.ids.index(self.id)
        while True:
            position = (position + message.way) % len(self.ids)
            peer = self.ids[position]
            if peer not in self._lost:
                return [(peer, message)]
            if peer == message.id:
                return []

    def _defer_to(self, message: RingMessage) -> Sends:
        """Forwards the message of a candidate with a higher ID. This node then no longer needs to start its own election."""
        if message.id != self.leader:
            self._join_election()
        return self._forward(message)

    def _win(self) -> Sends:
        self._follow(self.id)
        return self._forward(Elected(self.id))

    def _on_elected(self, message: Elected) -> Sends:
        return [] if message.id == self.id else self._on_winner(message.id, self._forward(message))
