"""Commit notices are limited to one for each tick, but the clients of a follower must not wait for that tick."""

import pytest

from quorate.protocols.fastpaxos import FastPaxosOptions
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies
from quorate.testkit.engine_simulator.world.network import frame_bytes
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from tests.support.protocols.measured_options import FIGURES, OPTIONS

ENGINES = OPTIONS | {"fastpaxos": FastPaxosOptions(**FIGURES, starts_quickly=True)}


@pytest.mark.parametrize("waits_for", ["write", "read"])
@pytest.mark.parametrize("engine", ENGINES)
def test_a_follower_whose_client_waits_learns_of_each_commit_long_before_the_next_tick(engine: str, waits_for: str) -> None:
    rig = Harness(load(engine), ENGINES[engine], frame_bytes, 1, latencies=Latencies())
    leader = rig.boot()
    follower = next(node for node in rig.nodes.values() if node is not leader)
    rig.advance(SECOND)
    if waits_for == "write":
        leader.core.expedite_commits(follower.name)
    for _ in range(10):
        write = rig.submit(leader)
        rig.run(lambda write=write: write.done, SECOND, "a write")
        if waits_for == "read":
            rig.submit(follower, "read")
        rig.run(lambda: follower.core.status.commit >= leader.core.status.commit, 3 * MILLISECOND, "the commit notice")
