"""The part of the engine interface that a protocol without a log needs, and the checks that go with it."""

from collections.abc import Callable
from random import Random
from typing import cast

from quorate.protocols.core import (
    Configuration,
    Core,
    CoreFactory,
    Effects,
    Message,
    NodeId,
    Note,
    Reason,
    RequestRefused,
    Send,
    Status,
    Token,
)
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.traits import View
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.world.observed import ObservedNode

FIRST = "n1"
"""The node that stands in for the leader: the first proposer, or the coordinator."""


class TextbookCore:
    """One node of a protocol that makes a single decision. It sends a message only after its earlier writes are durable."""

    leader = None

    def __init__(self, node: NodeId, members: Configuration, rng: Random) -> None:
        self.node = node
        self.configuration = members
        self.rng = rng
        self.token: Token | None = None
        """The client's request that waits for the decision."""
        self._out = Effects(0)

    @property
    def role(self) -> str:
        raise NotImplementedError

    @property
    def status(self) -> Status:
        return Status(self.role, 0, None, 0, 1, 0, 0, self.configuration)

    def recover(self, saved: Message) -> None:
        raise NotImplementedError

    def save(self, state: Message) -> None:
        self._out.promise = state

    def send(self, to: NodeId, message: object) -> None:
        self._out.sends_after_sync.append(Send(to, cast(Message, message)))  # Simulated links carry any dataclass.

    def note(self, kind: str, **fields: str) -> None:
        self._out.notes.append(Note(kind, fields))

    def answer(self, *, refusal: str) -> None:
        """Completes the waiting request. `refusal` is the reason for its failure, or empty if it has succeeded."""
        token, self.token = self.token, None
        if token is not None and refusal:
            self.refuse(token, refusal)
        elif token is not None:
            self._out.done.append(token)

    def refuse(self, token: Token, why: str = "this protocol has no such request") -> None:
        self._out.refused.append(RequestRefused(token, Reason.SUPERSEDED, detail=why))

    def take(self) -> Effects | None:
        if not (self._out.writes or self._out.acts):
            return None
        effects, self._out = self._out, Effects(self._out.serial + 1)
        return effects

    def read(self, token: Token, *, lease: bool = False) -> None:
        self.refuse(token)

    def reconfigure(self, change: object, token: Token) -> None:
        self.refuse(token)

    transfer = reconfigure

    def synced(self, event: object) -> None:
        """Does nothing, because the simulated node holds the messages back until the sync."""

    unreachable = synced


class TextbookChecker(InvariantChecker):
    """Replaces the invariants about logs with those in a subclass's `full_check`, which runs after every message and tick."""

    def started(self, node: ObservedNode, core: Core) -> None:
        node.leads = int(node.name == FIRST)

    def took(self, node: ObservedNode, core: Core, effects: Effects | None = None) -> None:
        """Checks nothing."""

    wrote = synced = took

    def sends(self, node: ObservedNode, to: NodeId, message: object) -> None:
        """Checks nothing."""


def textbook_engine(name: str, make: Callable[[NodeId, Configuration, Random], TextbookCore], checker: type[TextbookChecker]) -> Engine:
    """Returns the simulator's adapter for a textbook protocol. It has no options, and no view because `checker` uses none."""

    def create(node: NodeId, members: Configuration, options: object, rng: Random, start: int, saved: Message | None, *log: object) -> Core:
        core = make(node, members, rng)
        if saved is not None:
            core.recover(saved)
        return cast(Core, core)

    return Engine(
        name, cast(CoreFactory, create), lambda settings: None, lambda: None, view=cast(View, None), election_ticks=0, checker=checker
    )
