"""The simulator's adapter for ZAB: its view of epochs and match indexes, its invariants, and the options to test."""

from quorate.protocols.core import Core, Message, NodeId
from quorate.protocols.shared import reads
from quorate.protocols.zab import Epochs, Zab, ZabOptions, messages, zab
from quorate.protocols.zab.messages import AckEpoch
from quorate.protocols.zab.roles import DISCOVERY, Leader, Looking
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.view import ELECTION_TICKS, EngineCore, RoleView, Variant, has_lease, limits, names_of
from quorate.testkit.engine_simulator.invariants.zab import ZabInvariants
from quorate.testkit.engine_simulator.swarm import Settings

MESSAGES = names_of(messages, reads, but=(Epochs,))


class ZabView(RoleView):
    """Exposes the state of ZAB to the invariant checker.

    The accepted epoch counts as the term, and a valid epoch acknowledgement counts as a vote. A node leads an epoch once a quorum has
    acknowledged the epoch.
    """

    leader, candidates = Leader, (Looking,)

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        assert isinstance(core, Zab)
        state = core.state
        leads = isinstance(state.role, Leader) and state.role.phase != DISCOVERY
        return state.accepted, leads, state.commit, state.log.last

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, Epochs), promise
        return promise.accepted, None

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        return (message.epoch, None) if isinstance(message, AckEpoch) and message.counts else None

    def role(self, core: EngineCore) -> str:
        role = core.state.role
        return "candidate" if isinstance(role, Leader) and role.phase == DISCOVERY else super().role(core)


def options(settings: Settings) -> ZabOptions:
    pick = Variant(settings).pick
    return ZabOptions(
        election_ticks=ELECTION_TICKS,
        discovery_ticks=3 * ELECTION_TICKS,
        heartbeat_ticks=pick((2, 5)),
        lease_ticks=pick((5, 10, 15)),
        proposal_bytes_max=pick((100, 1_000, 1 << 20)),
        window_messages=pick((1, 4, 256)),
        **limits(pick),
        settle_ticks=pick((1, 4)),
        notify_ticks_max=pick((2, 10)),
        retry_ticks=pick((2, 6)),
    )


ZAB = Engine(
    "zab",
    zab,
    options,
    ZabOptions,
    view=ZabView(),
    election_ticks=2 * ELECTION_TICKS,
    messages=MESSAGES,
    votes=True,
    keeps_votes=False,
    own_term=False,
    invariants=ZabInvariants,
    lease=has_lease,
)
