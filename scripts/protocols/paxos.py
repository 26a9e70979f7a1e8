"""Shows basic (single-decree) Paxos: its two phases, why a chosen value never changes, its livelock, and a remedy.

Proposer p1 wants "red" and p2 wants "blue". A value is chosen once two of the three acceptors have accepted it in the same ballot. Ballot
2.1 is round 2 of proposer 1. The script delivers the messages of protocols/textbook/paxos.py itself, so it needs no servers.
"""

from collections.abc import Sequence
from itertools import cycle, groupby, islice
from random import Random

from quorate.protocols.textbook.paxos import Accept, Accepted, Acceptor, Learner, Prepare, Promise, Proposer, Refused
from quorate.testkit.demo import argument_parser

ACCEPTORS = ("a1", "a2", "a3")
TURN_COUNT_MAX = 1_000
"""The number of turns after which a duel is abandoned, because a livelock would never end."""
SHOWN_COUNT_MAX = 10
"""Enough exchanges to show the pattern of the livelock."""


def describe(message: Prepare | Accept | Promise | Accepted | Refused) -> str:
    match message:
        case Prepare(ballot):
            return f"prepare {ballot}"
        case Accept(ballot, value):
            return f"accept {ballot} {value.decode()}"
        case Promise(_, accepted, value):
            return "promised" if value is None else f"promised, but had accepted {value.decode()} in {accepted}"
        case Accepted():
            return "accepted"
        case Refused(_, promised):
            return f"refused, having promised {promised}"


class Synod:
    """Two proposers, three acceptors and a learner. With `rng`, a refused proposer backs off instead of retrying immediately."""

    def __init__(self, rng: Random | None = None) -> None:
        self.proposers = [Proposer(1, ACCEPTORS, b"red", rng=rng), Proposer(2, ACCEPTORS, b"blue", rng=rng)]
        self._acceptors = {name: Acceptor() for name in ACCEPTORS}
        self._learner = Learner(len(ACCEPTORS))
        self._in_flight: dict[Proposer, Prepare | Accept | None] = {proposer: proposer.begin() for proposer in self.proposers}
        self._exchanges: list[str] = []

    def exchange(self, proposer: Proposer, reached: Sequence[str] = ACCEPTORS) -> None:
        """Delivers the proposer's message to the acceptors in `reached`, and their replies to the proposer and the learner."""
        message = self._in_flight[proposer] or proposer.tick()
        if message is None:
            self._exchanges.append(f"p{proposer.number}: backs off")
            return
        replies = {name: self._acceptors[name].receive(message).reply for name in reached}
        following = None
        for name, reply in replies.items():
            following = proposer.receive(name, reply) or following
            if isinstance(reply, Accepted):
                self._learner.receive(name, reply)
        self._in_flight[proposer] = following
        summary = "; ".join(f"{', '.join(names)} {words}" for words, names in groupby(replies, lambda name: describe(replies[name])))
        self._exchanges.append(f"p{proposer.number}: {describe(message):16} -> {summary}")

    def duel(self) -> None:
        """Runs the worst schedule: each proposer completes phase 1 just before the other's phase 2 arrives."""
        for proposer in islice(cycle(self.proposers), TURN_COUNT_MAX):
            self.exchange(proposer)
            if self._learner.chosen is not None:
                return
            if not isinstance(self._in_flight[proposer], Accept):
                self.exchange(proposer)

    def report(self, title: str) -> None:
        """Prints the exchanges since the last report, and what the learner knows."""
        print(title, *self._exchanges[:SHOWN_COUNT_MAX], sep="\n  ")
        if hidden := self._exchanges[SHOWN_COUNT_MAX:]:
            print(f"  ... and {len(hidden):,} more exchanges")
        print(f"  => {(self._learner.chosen or b'nothing').decode()} is chosen\n")
        self._exchanges.clear()


def main() -> None:
    options = argument_parser(__doc__, seed=0).parse_args()
    synod = Synod()
    first, second = synod.proposers
    for proposer, reached, title in (
        (first, ("a1", "a2"), "Two phases: p1 proposes red while a3 is unreachable"),
        (second, ("a2", "a3"), "Safety: p2 then wants blue while a1 is unreachable, but must adopt the value that a2 reports"),
    ):
        synod.exchange(proposer, reached)
        synod.exchange(proposer, reached)
        synod.report(title)
    for rng, title in (
        (None, "Livelock: in a new instance, both propose at once, and each prepare invalidates the other's ballot"),
        (Random(options.seed), "A remedy: the same schedule with a random backoff (Multi-Paxos elects a single proposer instead)"),
    ):
        synod = Synod(rng)
        synod.duel()
        synod.report(title)


if __name__ == "__main__":
    main()
