"""Raft as the simulator sees it: the options that it is tried with. Its view is testkit/engine_simulator/engines/terms_view."""

from quorate.protocols.raft import RaftOptions, messages, raft
from quorate.protocols.raft.messages import HardState
from quorate.protocols.shared import reads
from quorate.protocols.shared.voting import ballots
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.terms_view import ELECTION_TICKS, TermView, asks, has_lease
from quorate.testkit.engine_simulator.engines.view import Variant, names_of
from quorate.testkit.engine_simulator.swarm import Settings

MESSAGES = names_of(ballots, messages, reads, but=(HardState,))


def options(settings: Settings) -> RaftOptions:
    """Small windows and margins, so that short runs reach their limits; the variant chooses them."""
    pick = Variant(settings).pick
    # On a fast network half the timeout is enough, and a run has twice as many elections.
    quick = settings.rule.delay_ns + settings.rule.jitter_ns + settings.fsync_ns < settings.tick_ns and bool(pick((0, 1)))
    return RaftOptions(
        election_ticks=ELECTION_TICKS // 2 if quick else ELECTION_TICKS,
        heartbeat_ticks=pick((2, 3)) if quick else pick((2, 6)),
        lease_ticks=pick((2, 4, 6)) if quick else pick((5, 10, 15)),
        append_bytes_max=pick((100, 1_000, 1 << 20)),
        window_messages=pick((1, 4, 256)),
        margin_entries=pick((0, 3, 10_000)),
        transfer_retry_ticks=pick((2, 20)),
        read_retry_ticks=pick((2, 10)),
        uncommitted_bytes_max=pick((2_000, 1 << 20)),
        entry_bytes_max=1_000,
        commit_ticks=pick((0, 1, 3)),
        starts_quickly=bool(pick((0, 1))),
    )


RAFT = Engine(
    "raft",
    raft,
    options,
    RaftOptions,
    view=TermView(),
    election_ticks=2 * ELECTION_TICKS,
    messages=MESSAGES,
    votes=True,
    lease=has_lease,
    asks=asks,
)
