"""Engines with terms and votes as the simulator sees them: Raft, and KRaft, whose epochs are terms and whose high watermark is the commit
index."""

from collections.abc import Mapping

from quorate.protocols.core import Core, Message, NodeId
from quorate.protocols.shared.voting.ballots import HardState, Vote, VoteReply
from quorate.protocols.shared.voting.core import TermCore
from quorate.protocols.shared.voting.state import CAMPAIGNING, Leader
from quorate.testkit.engine_simulator.engines.view import place

# Short, so that a run of ten thousand events sees many elections; the proportions are those of the defaults.
ELECTION_TICKS = 20


class TermView:
    """Reads the engine's state directly: it runs after every step."""

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        assert isinstance(core, TermCore)
        state = core.state
        return state.term, isinstance(state.role, Leader), state.commit, state.log.last

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, HardState), promise
        return promise.term, promise.vote or None

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        return (message.term, None) if isinstance(message, VoteReply) and message.granted else None

    def durable(self, core: Core) -> int:
        assert isinstance(core, TermCore)
        return core.state.log.durable

    def role(self, core: Core) -> str:
        assert isinstance(core, TermCore)
        role = core.state.role
        return "leader" if isinstance(role, Leader) else "candidate" if isinstance(role, CAMPAIGNING) else place(core, core.state.node)

    def matches(self, core: Core) -> Mapping[NodeId, int]:
        assert isinstance(core, TermCore)
        role = core.state.role
        return {name: peer.match for name, peer in role.peers.items()} if isinstance(role, Leader) else {}


def has_lease(core: Core) -> bool:
    assert isinstance(core, TermCore)
    role = core.state.role
    return isinstance(role, Leader) and core.leading.has_lease(role)


def asks(message: Message) -> tuple[int, int, int] | None:
    return (message.term, message.last_index, message.last_term) if isinstance(message, Vote) else None
