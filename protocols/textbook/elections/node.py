"""The base class of the three election algorithms, which tracks the leader and decides when to start an election.

A node starts an election when it loses its leader, and it follows the higher of two announced winners. The sides of a partition, each with
its own leader, therefore agree again once they can reach each other. Until then, nothing prevents two leaders.

A failure detector, which is not part of the algorithms, reports which peers are lost and which have returned. Each event handler returns
the messages to send.
"""

from collections.abc import Sequence

from quorate.protocols.core import Message

Sends = list[tuple[int, Message]]
"""The messages to send, as (recipient, message)."""

LEADERLESS_TICKS = 100
"""How long a node stays without a leader before it starts or restarts an election. A restart is needed if the node that would have won has
died.

The time is longer than any election takes. With 10 ms ticks, it is one second.
"""


class ElectionNode:
    """One node in an election.

    `ids` lists the IDs of all nodes, including this one. For a ring algorithm, they are in ring order. `leader` is None while the leader is
    unknown.
    """

    def __init__(self, id: int, ids: Sequence[int], *, takes_over: bool = True) -> None:
        assert id in ids, (id, ids)
        self.id = id
        self.ids = tuple(ids)
        self.takes_over = takes_over
        """If True, a node that rejoins starts an election when the current leader has a lower ID."""
        self.leader: int | None = None
        self.electing = False
        """True while this node takes part in an election whose winner it does not know yet."""
        self._lost: set[int] = set()
        self._leaderless_ticks = 0

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} leader={self.leader}{' electing' if self.electing else ''}>"

    def elect(self) -> Sends:
        """Starts an election."""
        raise NotImplementedError

    def receive(self, sender: int, message: Message) -> Sends:
        raise NotImplementedError

    def tick(self) -> Sends:
        """Advances time by one tick."""
        leaderless = self.leader is None or self.leader in self._lost
        self._leaderless_ticks = self._leaderless_ticks + 1 if leaderless else 0
        if self._leaderless_ticks < LEADERLESS_TICKS:
            return []
        self._leaderless_ticks = 0
        return self.elect()

    def lost(self, peer: int) -> Sends:
        """Handles the failure detector's report that a peer is unreachable."""
        self._lost.add(peer)
        return self.elect() if peer == self.leader else []

    def found(self, peer: int) -> Sends:
        """Handles the failure detector's report that a peer is reachable again. The peer may have restarted and may know no leader."""
        self._lost.discard(peer)
        return self._announce_leader(peer)

    def undelivered(self, message: Message) -> Sends:
        """Handles a message that was sent to a lost peer and never arrived."""
        return []

    def _join_election(self) -> None:
        self.leader, self.electing = None, True

    def _follow(self, winner: int) -> None:
        self.leader, self.electing = winner, False

    def _announce_leader(self, peer: int) -> Sends:
        """Tells a returning peer which node is the leader, if this node is responsible for doing so."""
        raise NotImplementedError

    def _win(self) -> Sends:
        """Becomes the leader and notifies the other nodes."""
        raise NotImplementedError

    def _on_winner(self, winner: int, forwarded: Sends) -> Sends:
        """Handles the announcement of an election's winner. If several nodes have won, the one with the highest ID remains the leader."""
        if self.leader == self.id and winner < self.id:
            return self._win()
        if self.leader is None or winner >= self.leader:
            if self.takes_over and winner < self.id:
                return [] if self.electing else self.elect()
            self._follow(winner)
        return forwarded
