"""The simulator's adapter for KRaft. This module chooses the options to test. `TermView` in terms_view.py reads the engine's state."""

from quorate.protocols.kraft import HardState, KRaftOptions, kraft, messages
from quorate.protocols.shared import reads
from quorate.protocols.shared.voting import ballots
from quorate.testkit.engine_simulator.engines.terms_view import is_quick, term_engine
from quorate.testkit.engine_simulator.engines.view import ELECTION_TICKS, Variant, limits, names_of
from quorate.testkit.engine_simulator.swarm import Settings


def options(settings: Settings) -> KRaftOptions:
    pick = Variant(settings).pick
    quick = is_quick(settings, pick)
    return KRaftOptions(
        election_ticks=ELECTION_TICKS // 2 if quick else ELECTION_TICKS,
        heartbeat_ticks=pick((2, 3)) if quick else pick((2, 6)),
        fetch_retry_ticks=pick((4, 5)) if quick else pick((7, 10)),
        lease_ticks=pick((2, 4, 6)) if quick else pick((5, 10, 15)),
        fetch_bytes_max=pick((100, 1_000, 1 << 20)),
        window_bytes=pick((200, 1_000, 1 << 20)),
        **limits(pick),
        starts_quickly=bool(pick((0, 1))),
    )


KRAFT = term_engine("kraft", kraft, options, KRaftOptions, messages=names_of(ballots, messages, reads, but=(HardState,)))
