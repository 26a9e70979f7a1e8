"""Measures how long a restarted follower takes to catch up, from the log or from a snapshot."""

from dataclasses import dataclass
from random import Random

from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.measuring.elections import ALIGNED_NS_MAX, write_many
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies, MeasurementError, MessageSize
from quorate.testkit.engine_simulator.world.schedule import SECOND

LAG = 20_000
"""The number of writes that the follower misses. When an engine compacts its log, it keeps some entries for slow followers (the
`margin_entries` option). This lag is twice that margin.
"""
COMPACT_EVERY = 2_000


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The cost of catching up, from the follower's start until it has applied all entries."""

    took_ns: int
    messages: int
    bytes: int


def catch_up(engine: Engine, options: object, size: MessageSize, seed: int, *, by_snapshot: bool, lag: int = LAG) -> CatchUp:
    """Measures how a restarted follower catches up. `lag` is the number of writes that the follower missed while it was down.

    If `by_snapshot` is True, the other nodes have compacted most of those writes, so the follower needs a snapshot.
    """
    harness = Harness(engine, options, size, seed, latencies=Latencies(), compact_every=COMPACT_EVERY if by_snapshot else 0)
    leader = harness.boot()
    slow = Random(f"{seed}/slow").choice([node for node in harness.nodes.values() if node is not leader])
    harness.crash(slow)
    write_many(harness, lag)
    harness.advance(SECOND)
    begun_ns, before = harness.now, harness.counts.copy()
    harness.start(slow)
    harness.run_clock(slow)
    harness.align([slow], ALIGNED_NS_MAX)
    spent = harness.counts.since(before)
    ways = ("the log", "a snapshot")
    if bool(spent.messages["snapshot"]) != by_snapshot:
        raise MeasurementError(
            f"{engine.name}, seed {seed}: expected the follower to catch up from {ways[by_snapshot]}, but it used {ways[not by_snapshot]}"
        )
    return CatchUp(harness.now - begun_ns, spent.total, spent.bytes)
