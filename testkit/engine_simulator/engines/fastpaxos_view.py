"""Fast Paxos as the simulator sees it: Multi-Paxos's view of ballots and votes, and the options it is tried with."""

from dataclasses import replace

from quorate.protocols.core import Core, Message, NodeId
from quorate.protocols.fastpaxos import FastPaxos, FastPaxosOptions, FastPromised, fastpaxos, messages
from quorate.protocols.multipaxos import Promised
from quorate.protocols.multipaxos import messages as classic
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.shared import reads
from quorate.testkit.engine_simulator.engines.multipaxos_view import ELECTION_TICKS, MULTIPAXOS, MultiPaxosView
from quorate.testkit.engine_simulator.engines.view import Variant, names_of
from quorate.testkit.engine_simulator.invariants.fastpaxos import FastPaxosInvariants
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.disk import LogContents

MESSAGES = names_of(messages, classic, reads, but=(Promised, FastPromised))


class FastPaxosView(MultiPaxosView):
    """A fast round is part of its ballot: it has no leader of its own."""

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, FastPromised), promise
        return promise.ballot, None


def options(settings: Settings) -> FastPaxosOptions:
    """Small windows and margins, so that short runs reach their limits; the variant chooses them."""
    pick = Variant(settings).pick
    alpha = pick((1, 3, 8, 100))
    return FastPaxosOptions(
        election_ticks=ELECTION_TICKS,
        heartbeat_ticks=pick((2, 5)),
        lease_ticks=pick((5, 10, 15)),
        alpha=alpha,
        accept_bytes_max=pick((100, 1_000, 1 << 20)),
        window_messages=pick((1, 4, 256)),
        margin_entries=pick((0, 3, 10_000)),
        transfer_retry_ticks=pick((2, 20)),
        read_retry_ticks=pick((2, 10)),
        uncommitted_bytes_max=pick((2_000, 1 << 20)),
        entry_bytes_max=1_000,
        commit_ticks=pick((0, 1, 3)),
        starts_quickly=bool(pick((0, 1))),
        uncoordinated=bool(pick((0, 1))),
        fast_window=min(alpha, pick((2, 5, 20))),
        stage_slots=pick((4, 30, 1_000)),
        recovery_ticks=pick((1, 3)),
        repropose_ticks=pick((3, 8)),
        live_ticks=pick((6, 15)),
        pause_ticks=pick((1, 10)),
        collisions_max=pick((1, 4, 16)),
    )


def has_lease(core: Core) -> bool:
    assert isinstance(core, FastPaxos)
    role = core.state.role
    return isinstance(role, Leader) and core.leading.has_lease(role)


def alpha(chosen: object) -> int:
    assert isinstance(chosen, FastPaxosOptions)
    return chosen.alpha


def known(log: LogContents) -> int:
    return max(log.base, log.promise.chosen if isinstance(log.promise, FastPromised) else 0)


FASTPAXOS = replace(
    MULTIPAXOS,
    name="fastpaxos",
    factory=fastpaxos,
    options=options,
    configure=FastPaxosOptions,
    view=FastPaxosView(),
    messages=MESSAGES,
    alpha=alpha,
    known=known,
    invariants=FastPaxosInvariants,
    lease=has_lease,
)
