"""The simulator's adapter for Multi-Paxos: its view of ballots and votes, and the options to test."""

from quorate.protocols.core import Core, Message, NodeId
from quorate.protocols.multipaxos import MultiPaxos, MultiPaxosOptions, Promised, messages, multipaxos
from quorate.protocols.multipaxos.messages import Promise
from quorate.protocols.multipaxos.roles import Leader, PreCandidate, Preparing
from quorate.protocols.shared import reads
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.view import ELECTION_TICKS, Options, Pick, RoleView, Variant, has_lease, limits, names_of
from quorate.testkit.engine_simulator.invariants.multipaxos import MultiPaxosInvariants
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.disk import LogContents

ALPHAS = (1, 3, 8, 100)
MESSAGES = names_of(messages, reads, but=(Promised,))


class MultiPaxosView(RoleView):
    """Exposes the state of Multi-Paxos to the invariant checker.

    The promised ballot counts as the term, and a promise counts as a vote for the ballot's owner.
    """

    leader, candidates = Leader, (PreCandidate, Preparing)

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        assert isinstance(core, MultiPaxos)
        state = core.state
        return state.ballot, isinstance(state.role, Leader), state.commit, state.log.last

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, Promised), promise
        return promise.ballot, None

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        return (message.ballot, None) if isinstance(message, Promise) else None


def classic_options(pick: Pick, alpha: int | None = None) -> Options:
    """Chooses the options that Multi-Paxos and Fast Paxos share, including `alpha` unless it is given."""
    return {
        "election_ticks": ELECTION_TICKS,
        "heartbeat_ticks": pick((2, 5)),
        "lease_ticks": pick((5, 10, 15)),
        "alpha": alpha or pick(ALPHAS),
        "accept_bytes_max": pick((100, 1_000, 1 << 20)),
        "window_messages": pick((1, 4, 256)),
        **limits(pick),
        "starts_quickly": bool(pick((0, 1))),
    }


def options(settings: Settings) -> MultiPaxosOptions:
    return MultiPaxosOptions(**classic_options(Variant(settings).pick))


def alpha(chosen: object) -> int:
    assert isinstance(chosen, MultiPaxosOptions)
    return chosen.alpha


def known(log: LogContents) -> int:
    return max(log.base, log.promise.chosen if isinstance(log.promise, Promised) else 0)


MULTIPAXOS = Engine(
    "multipaxos",
    multipaxos,
    options,
    MultiPaxosOptions,
    view=MultiPaxosView(),
    election_ticks=2 * ELECTION_TICKS,
    messages=MESSAGES,
    own_term=False,
    keeps_votes=False,
    slots=True,
    alpha=alpha,
    known=known,
    invariants=MultiPaxosInvariants,
    lease=has_lease,
)
