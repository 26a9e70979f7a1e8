"""The simulator's adapter for Raft. This module chooses the options to test. `TermView` in terms_view.py reads the engine's state."""

from quorate.protocols.raft import RaftOptions, messages, raft
from quorate.protocols.shared import reads
from quorate.protocols.shared.voting import ballots
from quorate.protocols.shared.voting.ballots import HardState
from quorate.testkit.engine_simulator.engines.terms_view import is_quick, term_engine
from quorate.testkit.engine_simulator.engines.view import ELECTION_TICKS, Variant, limits, names_of
from quorate.testkit.engine_simulator.swarm import Settings


def options(settings: Settings) -> RaftOptions:
    pick = Variant(settings).pick
    quick = is_quick(settings, pick)
    return RaftOptions(
        election_ticks=ELECTION_TICKS // 2 if quick else ELECTION_TICKS,
        heartbeat_ticks=pick((2, 3)) if quick else pick((2, 6)),
        lease_ticks=pick((2, 4, 6)) if quick else pick((5, 10, 15)),
        append_bytes_max=pick((100, 1_000, 1 << 20)),
        window_messages=pick((1, 4, 256)),
        **limits(pick),
        starts_quickly=bool(pick((0, 1))),
    )


RAFT = term_engine("raft", raft, options, RaftOptions, messages=names_of(ballots, messages, reads, but=(HardState,)))
