"""Exposes the state of Raft and KRaft to the invariant checker.

KRaft's epochs count as terms, and its high watermark counts as the commit index.
"""

from functools import partial

from quorate.protocols.core import Core, Message, NodeId
from quorate.protocols.shared.voting.ballots import HardState, Vote, VoteReply
from quorate.protocols.shared.voting.core import TermCore
from quorate.protocols.shared.voting.state import CAMPAIGNING, Leader
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.view import ELECTION_TICKS, Pick, RoleView, has_lease
from quorate.testkit.engine_simulator.swarm import Settings


class TermView(RoleView):
    leader, candidates = Leader, CAMPAIGNING

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        assert isinstance(core, TermCore)
        state = core.state
        return state.term, isinstance(state.role, Leader), state.commit, state.log.last

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, HardState), promise
        return promise.term, promise.vote or None

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        return (message.term, None) if isinstance(message, VoteReply) and message.granted else None


def vote_request(message: Message) -> tuple[int, int, int] | None:
    return (message.term, message.last_index, message.last_term) if isinstance(message, Vote) else None


def is_quick(settings: Settings, pick: Pick) -> bool:
    """Returns True if this run should use halved timeouts.

    Halved timeouts are chosen at random, and only if the network and disks are fast enough for them. They double the number of elections in
    a run.
    """
    return settings.rule.delay_ns + settings.rule.jitter_ns + settings.fsync_ns < settings.tick_ns and bool(pick((0, 1)))


term_engine = partial(Engine, view=TermView(), election_ticks=2 * ELECTION_TICKS, votes=True, lease=has_lease, asks=vote_request)
