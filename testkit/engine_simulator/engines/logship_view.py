"""The simulator's adapter for log shipping: its view of terms and match indexes, the options to test, and its checker."""

from quorate.protocols.core import Core, Message, NodeId
from quorate.protocols.logship import Logship, LogshipOptions, Tenure, logship, messages
from quorate.protocols.logship.roles import PendingPrimary, Primary
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.view import RoleView, Variant, names_of
from quorate.testkit.engine_simulator.invariants.logship import LogshipChecker
from quorate.testkit.engine_simulator.swarm import Settings

# The timeout is short so that it expires often in a run of 10,000 events. Its expiry does not promote a replica.
SILENCE_TICKS = 20

MESSAGES = names_of(messages, but=(Tenure,))


class LogshipView(RoleView):
    leader, candidates = Primary, (PendingPrimary,)

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        assert isinstance(core, Logship)
        state = core.state
        return state.generation, isinstance(state.role, Primary), state.commit, state.log.last

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, Tenure), promise
        return promise.generation, promise.primary or None

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        return None


def options(settings: Settings) -> LogshipOptions:
    """Chooses options based on `settings.variant`. The choices cover both replication modes, small flow-control windows and short log
    retention.
    """
    pick = Variant(settings).pick
    return LogshipOptions(
        semisync=bool(pick((0, 1, 1))),
        acks=pick((1, 1, 1, 2)),
        ack_timeout_ticks=pick((3, 20, 100)),
        heartbeat_ticks=pick((2, 6)),
        silence_ticks=SILENCE_TICKS,
        append_bytes_max=pick((100, 1_000, 1 << 20)),
        window_messages=pick((1, 4, 256)),
        margin_entries=pick((0, 3, 10_000)),
        transfer_retry_ticks=pick((2, 20)),
        uncommitted_bytes_max=pick((2_000, 1 << 20)),
        entry_bytes_max=1_000,
    )


LOGSHIP = Engine(
    "logship",
    logship,
    options,
    LogshipOptions,
    view=LogshipView(),
    election_ticks=2 * SILENCE_TICKS,
    messages=MESSAGES,
    own_term=False,
    manual_failover=True,
    checker=LogshipChecker,
)
