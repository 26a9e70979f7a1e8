"""Two-phase and three-phase commit on simulated nodes. n1 is the coordinator, and all other nodes are participants."""

from dataclasses import dataclass
from functools import partial
from random import Random
from typing import ClassVar

from quorate.protocols.core import Configuration, Effects, Message, NodeId, Token
from quorate.protocols.textbook.commit_protocols import COORDINATOR, CommitSimulation, Kind, State
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.textbook.core import FIRST, TextbookChecker, TextbookCore, textbook_engine

TICK_MS = 10
ATOMICITY = "all nodes that decide reach the same decision"


@dataclass(frozen=True, slots=True)
class Logged(Message):
    """The persistent state of the coordinator or of a participant."""

    state: State


@dataclass(frozen=True, slots=True)
class CommitMessage(Message):
    """A message of a commit protocol. `state` is the sender's state, in a reply during the termination protocol."""

    kind: ClassVar[Kind]
    state: str | None


MESSAGES = {kind: type(kind.name.title().replace("_", ""), (CommitMessage,), {"kind": kind}) for kind in Kind}
"""A class for each kind of message, so that traces name it."""


class NodeWorld(CommitSimulation):
    """One node's view of the transaction. It has the node's timers, and hands the node's messages to the simulated network."""

    def __init__(self, core: CommitNode, *, phases: int, needs_majority: bool) -> None:
        names = {core.node, *core.configuration.names} - {FIRST}
        super().__init__(sorted(names), phases=phases, needs_majority=needs_majority)
        self._core = core

    def send(self, source: str, to: str, kind: Kind, state: State | None = None) -> None:
        if to == source:
            self.participants[to].receive(source, kind, state)
        else:
            self._core.send(FIRST if to == COORDINATOR else to, MESSAGES[kind](state and state.value))


class CommitNode(TextbookCore):
    def __init__(self, node: NodeId, members: Configuration, rng: Random, *, phases: int, needs_majority: bool = False) -> None:
        super().__init__(node, members, rng)
        self._world = world = NodeWorld(self, phases=phases, needs_majority=needs_majority)
        self._party = world.coordinator if node == FIRST else world.participants[node]
        self._saved = State.WORKING

    @property
    def role(self) -> str:
        return self._party.state.value

    def recover(self, saved: Message) -> None:
        assert isinstance(saved, Logged), saved
        self._saved = saved.state
        self._party.recover(saved.state)

    def propose(self, data: bytes, token: Token) -> None:
        if self.node != FIRST:
            self.refuse(token, f"{FIRST} is the coordinator")
        elif self._party.state is not State.WORKING:
            self.refuse(token, "a run has only one transaction, so start a new run")
        else:
            self.token = token
            self._world.coordinator.begin()

    def receive(self, sender: NodeId, message: CommitMessage) -> None:
        self._party.receive(COORDINATOR if sender == FIRST else sender, message.kind, State(message.state) if message.state else None)

    def tick(self, elapsed: int) -> None:
        """Advances by one tick even if the clock has jumped, as the election timers of the engines do."""
        self._world.run(self._world.now_ms + TICK_MS)

    def take(self) -> Effects | None:
        state = self._party.state
        if state is not self._saved:
            self._saved = state
            self.save(Logged(state))
            self.note("logged", state=state.value)
            if state.is_final:
                self.answer(refusal="" if state is State.COMMITTED else "the transaction was aborted")
        return super().take()


class CommitChecker(TextbookChecker):
    def full_check(self) -> None:
        logged = {name: node.disk.durable.promise for name, node in self._nodes.items()}
        decided = {saved.state: name for name, saved in logged.items() if isinstance(saved, Logged) and saved.state.is_final}
        if len(decided) > 1:
            raise Violation(ATOMICITY, f"{decided[State.COMMITTED]} has committed, but {decided[State.ABORTED]} has aborted")


TWO_PHASES = textbook_engine("2pc", partial(CommitNode, phases=2), CommitChecker)
THREE_PHASES = textbook_engine("3pc", partial(CommitNode, phases=3), CommitChecker)
THREE_PHASES_WITH_MAJORITY = textbook_engine("3pc-majority", partial(CommitNode, phases=3, needs_majority=True), CommitChecker)
