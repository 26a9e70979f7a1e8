"""The simulator's adapter for Fast Paxos: the Multi-Paxos view of ballots and votes, and the options to test."""

from dataclasses import replace

from quorate.protocols.core import Message, NodeId
from quorate.protocols.fastpaxos import FastPaxosOptions, FastPromised, fastpaxos, messages
from quorate.protocols.multipaxos import Promised, messages as classic
from quorate.protocols.shared import reads
from quorate.testkit.engine_simulator.engines.multipaxos_view import ALPHAS, MULTIPAXOS, MultiPaxosView, classic_options
from quorate.testkit.engine_simulator.engines.view import Variant, names_of
from quorate.testkit.engine_simulator.invariants.fastpaxos import FastPaxosInvariants
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.disk import LogContents

MESSAGES = names_of(messages, classic, reads, but=(Promised, FastPromised))


class FastPaxosView(MultiPaxosView):
    """Exposes the state of Fast Paxos to the invariant checker. A fast round is treated as part of its ballot and has no leader
    of its own.
    """

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        assert isinstance(promise, FastPromised), promise
        return promise.ballot, None


def options(settings: Settings) -> FastPaxosOptions:
    pick = Variant(settings).pick
    alpha = pick(ALPHAS)
    return FastPaxosOptions(
        **classic_options(pick, alpha),
        uncoordinated=bool(pick((0, 1))),
        fast_window=min(alpha, pick((2, 5, 20))),
        stage_slots=pick((4, 30, 1_000)),
        recovery_ticks=pick((1, 3)),
        repropose_ticks=pick((3, 8)),
        live_ticks=pick((6, 15)),
        pause_ticks=pick((1, 10)),
        collisions_max=pick((1, 4, 16)),
    )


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
    known=known,
    invariants=FastPaxosInvariants,
)
