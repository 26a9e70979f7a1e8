"""One node of an election: whom it follows, and when it begins an election. The three algorithms share this.

The rules it keeps: it begins when its leader is lost, and of two winners that it hears of it follows the higher one. So the sides of a
partition, each with a leader of its own, agree again once they reach each other. Until then nothing keeps them from having two leaders.

A failure detector, which is no part of the algorithms, says which peers are lost and which are found again. Every event is answered with
the messages to send."""

from collections.abc import Sequence

from quorate.protocols.core import Message

Sends = list[tuple[int, Message]]
"""(to whom, what)."""

LEADERLESS_TICKS = 100
"""Without a leader for so long, a node begins an election, again if need be: whoever would have won may have died. Longer than any election
takes; with ticks of 10 ms, a second."""


class ElectionNode:
    """`ids`: of all nodes, this one's too; on a ring, in its order. `leader` is None while unknown."""

    def __init__(self, id: int, ids: Sequence[int], *, takes_over: bool = True) -> None:
        assert id in ids, (id, ids)
        self.id = id
        self.ids = tuple(ids)
        self.takes_over = takes_over
        """Whether it has itself elected when it comes back and finds a leader with a lower id."""
        self.leader: int | None = None
        self.electing = False
        """It takes part in an election and does not know the winner yet."""
        self._lost: set[int] = set()
        self._leaderless_ticks = 0

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} leader={self.leader}{' electing' if self.electing else ''}>"

    def elect(self) -> Sends:
        """Begin an election."""
        raise NotImplementedError

    def receive(self, sender: int, message: Message) -> Sends:
        raise NotImplementedError

    def tick(self) -> Sends:
        """A tick of the clock has passed."""
        leaderless = self.leader is None or self.leader in self._lost
        self._leaderless_ticks = self._leaderless_ticks + 1 if leaderless else 0
        if self._leaderless_ticks < LEADERLESS_TICKS:
            return []
        self._leaderless_ticks = 0
        return self.elect()

    def lost(self, peer: int) -> Sends:
        """The failure detector does not reach this peer any more."""
        self._lost.add(peer)
        return self.elect() if peer == self.leader else []

    def found(self, peer: int) -> Sends:
        """The failure detector reaches this peer again. It may have been restarted, and know no leader."""
        self._lost.discard(peer)
        return self._tell(peer)

    def undelivered(self, message: Message) -> Sends:
        """This message went to a peer that is lost, and never arrived."""
        return []

    def _take_part(self) -> None:
        self.leader, self.electing = None, True

    def _follow(self, winner: int) -> None:
        self.leader, self.electing = winner, False

    def _tell(self, peer: int) -> Sends:
        """Tell a peer that has come back who leads, if that is up to this node."""
        raise NotImplementedError

    def _win(self) -> Sends:
        """Lead, and tell the others."""
        raise NotImplementedError

    def _on_winner(self, winner: int, pass_on: Sends) -> Sends:
        """Somebody says that this node has won: the highest of several stays."""
        if self.leader == self.id and winner < self.id:
            return self._win()
        if self.leader is None or winner >= self.leader:
            if self.takes_over and winner < self.id:
                return [] if self.electing else self.elect()
            self._follow(winner)
        return pass_on
