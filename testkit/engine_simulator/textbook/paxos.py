"""Basic Paxos on simulated nodes. n1 and n2 are proposers, which also learn the outcome, and all other nodes are acceptors."""

from collections.abc import Mapping
from dataclasses import dataclass
from random import Random

from quorate.protocols.core import Configuration, Message, NodeId, Token
from quorate.protocols.shared.quorum import majority
from quorate.protocols.textbook.paxos import Accept, Accepted, Acceptor, AcceptorState, Prepare, Promise, Proposer, Refused
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, SAFETY, AblationRow
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.traits import EngineTraits
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.textbook.core import TextbookChecker, TextbookCore, textbook_engine
from quorate.testkit.engine_simulator.world.observed import ObservedNode

PROPOSERS = ("n1", "n2")
RETRY_TICKS = 100
"""The time after which a proposer assumes that its messages were lost. It is longer than any backoff."""
ONE_CHOSEN = "at most one value is chosen"


@dataclass(frozen=True, slots=True)
class Round(Message):
    """The persistent state of a proposer."""

    round: int


@dataclass(frozen=True, slots=True)
class Voted(AcceptorState, Message):
    """The persistent state of an acceptor."""


class ProposerNode(TextbookCore):
    role = "proposer"
    proposer_class = Proposer
    backs_off = True

    def __init__(self, node: NodeId, members: Configuration, rng: Random) -> None:
        super().__init__(node, members, rng)
        self.proposer: Proposer | None = None
        self._round = self._silent_ticks = 0
        self._acceptors = [member.name for member in members.members if member.name not in PROPOSERS]

    def recover(self, saved: Message) -> None:
        assert isinstance(saved, Round), saved
        self._round = saved.round

    def propose(self, data: bytes, token: Token) -> None:
        if self.token is not None:
            self.refuse(token, "the proposer is busy with another value")
            return
        self.token, number = token, PROPOSERS.index(self.node) + 1
        self.proposer = self.proposer_class(
            number, self._acceptors, data, durable_round=self._round, rng=self.rng if self.backs_off else None
        )
        self._broadcast(self.proposer.begin())

    def receive(self, sender: NodeId, message: Promise | Accepted | Refused) -> None:
        if (proposer := self.proposer) is None:
            return
        self._broadcast(proposer.receive(sender, message))
        if (chosen := proposer.chosen) is not None and self.token is not None:
            self.note("chosen", value=chosen.decode())
            self.answer(refusal="" if chosen == proposer.value else "another value was chosen")

    def tick(self, elapsed: int) -> None:
        self._silent_ticks += elapsed
        if self.proposer is not None and self.proposer.chosen is None:
            self._broadcast(self.proposer.begin() if self._silent_ticks >= RETRY_TICKS else self.proposer.tick())

    def _broadcast(self, message: Prepare | Accept | None) -> None:
        if message is None:
            return
        self._silent_ticks = 0
        if isinstance(message, Prepare):
            self._round = message.ballot.round
            self.save(Round(self._round))
        for name in self._acceptors:
            self.send(name, message)


class AcceptorNode(TextbookCore):
    role = "acceptor"

    def __init__(self, node: NodeId, members: Configuration, rng: Random) -> None:
        super().__init__(node, members, rng)
        self.acceptor = Acceptor()

    def recover(self, saved: Message) -> None:
        assert isinstance(saved, Voted), saved
        self.acceptor = Acceptor(AcceptorState(saved.promised, saved.accepted, saved.value))

    def propose(self, data: bytes, token: Token) -> None:
        self.refuse(token, "only n1 and n2 are proposers")

    def receive(self, sender: NodeId, message: Prepare | Accept) -> None:
        result = self.acceptor.receive(message)
        if result.write is not None:
            self.save(Voted(result.write.promised, result.write.accepted, result.write.value))
        self.send(sender, result.reply)

    def tick(self, elapsed: int) -> None:
        """An acceptor has no timer."""


class PaxosChecker(TextbookChecker):
    """Counts the votes that the acceptors send. A value is chosen once a majority has voted for it, even if no proposer knows."""

    def __init__(self, engine: EngineTraits, bootstrap: Configuration, nodes: Mapping[NodeId, ObservedNode]) -> None:
        super().__init__(engine, bootstrap, nodes)
        if len(bootstrap.members) <= len(PROPOSERS):
            raise ValueError(f"Basic Paxos needs at least {len(PROPOSERS) + 1} nodes, because n1 and n2 are proposers")
        self._quorum = majority(len(bootstrap.members) - len(PROPOSERS))
        self._voters: dict[Accepted, set[NodeId]] = {}

    def sends(self, node: ObservedNode, to: NodeId, message: object) -> None:
        if isinstance(message, Accepted):
            self._voters.setdefault(message, set()).add(node.name)

    def full_check(self) -> None:
        chosen = {vote.value: vote.ballot for vote, voters in self._voters.items() if len(voters) >= self._quorum}
        if len(chosen) > 1:
            raise Violation(
                ONE_CHOSEN, ", and ".join(f"{value.decode()} was chosen in ballot {ballot}" for value, ballot in chosen.items())
            )


def paxos_engine(proposer: type[ProposerNode] = ProposerNode, acceptor: type[AcceptorNode] = AcceptorNode) -> Engine:
    return textbook_engine(
        "paxos", lambda node, members, rng: (proposer if node in PROPOSERS else acceptor)(node, members, rng), PaxosChecker
    )


class NoBackoff(ProposerNode):
    backs_off = False


class StubbornProposer(Proposer):
    def _value_to_propose(self) -> bytes:
        return self.value


class ProposesItsOwn(ProposerNode):
    proposer_class = StubbornProposer


class ForgetsAtRestart(AcceptorNode):
    def recover(self, saved: Message) -> None:
        pass


PAXOS = paxos_engine()
PAXOS_ABLATIONS = tuple(
    AblationRow(name, safeguard, f"Paxos Made Simple {section}", (ONE_CHOSEN,) if kind == SAFETY else (), None, engine, kind)
    for name, safeguard, section, engine, kind in (
        (
            "ProposesItsOwn",
            "a proposer adopts the most recent value that the acceptors report",
            "2.2",
            paxos_engine(ProposesItsOwn),
            SAFETY,
        ),
        ("ForgetsAtRestart", "an acceptor's promise and vote are durable", "2.5", paxos_engine(acceptor=ForgetsAtRestart), SAFETY),
        ("NoBackoff", "a refused proposer waits for a random time before it retries", "2.4", paxos_engine(NoBackoff), LIVENESS),
    )
)
