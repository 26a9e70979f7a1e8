"""Fast Paxos under more values than a window holds, and under proposers that collide all the time: nothing waits for a timeout."""

import pytest

from quorate.protocols.fastpaxos import FastPaxosOptions
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies
from quorate.testkit.engine_simulator.world.network import frame_bytes
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

OPTIONS = FastPaxosOptions(
    election_ticks=100, heartbeat_ticks=10, lease_ticks=15, commit_ticks=1, starts_quickly=True, recovery_ticks=10, repropose_ticks=20
)
"""A node's default options, with ticks of 10 ms."""


def burst_ms(count: int, *, nodes: int, at_leader: bool = True) -> float:
    """Returns the duration of a burst of simultaneous writes at the given number of nodes."""
    rig = Harness(load("fastpaxos"), OPTIONS, frame_bytes, 1, latencies=Latencies())
    leader = rig.boot()
    rig.advance(SECOND)
    asked = sorted(rig.nodes.values(), key=lambda node: (node is leader) != at_leader)[:nodes]
    begun_ns = rig.now
    made = [request for node in asked for request in rig.submit_many(node, count // nodes)]
    rig.run(lambda: all(request.outcome is not None for request in made), SECOND, "a burst")

    assert all(request.done for request in made)
    return (rig.now - begun_ns) / MILLISECOND


@pytest.mark.parametrize("at_leader", [True, False])
def test_a_burst_of_four_windows_waits_for_round_trips_and_not_for_its_proposer(at_leader: bool) -> None:
    """It took 600 ms: acceptors forgot what was beyond their window, until its proposer sent it again."""
    assert burst_ms(1_000, nodes=1, at_leader=at_leader) < 30


def test_bursts_at_two_nodes_at_once_wait_for_no_timeout() -> None:
    """They took 130 ms: the coordinator waited for votes of acceptors that had voted for the same values in other slots."""
    assert burst_ms(1_000, nodes=2) < 50


@pytest.mark.full
def test_a_fast_round_ends_for_values_that_lost_in_it() -> None:
    """Without later proposals, such values used to wait for the rest of the round."""
    assert burst_ms(3_000, nodes=2) < 200


def test_a_proposer_that_keeps_colliding_is_temporarily_redirected_to_the_leader() -> None:
    """Two writes at once at two nodes, again and again: after some collisions the other node names the leader instead."""
    rig = Harness(load("fastpaxos"), OPTIONS, frame_bytes, 1, latencies=Latencies())
    leader = rig.boot()
    other = next(node for node in rig.nodes.values() if node is not leader)
    rig.advance(SECOND)
    refused = []
    for _ in range(2 * OPTIONS.collisions_max):
        made = [rig.submit(leader), rig.submit(other)]
        rig.run(lambda made=made: all(request.outcome is not None for request in made), SECOND, "two writes")  # type: ignore[misc]
        refused.append(not made[1].done)

    assert not refused[0] and refused[-1]
    assert leader.name == made[1].leader


def test_a_value_that_is_bulk_only_together_with_another_does_not_wait_for_the_end_of_the_round() -> None:
    rig = Harness(load("fastpaxos"), OPTIONS, frame_bytes, 1, latencies=Latencies())
    leader = rig.boot()
    rig.advance(SECOND)
    command = rig.command
    rig.command = lambda: command() + b"0" * 12_000
    made = rig.submit_many(leader, 2)
    rig.advance(50 * MILLISECOND)

    assert [True, True] == [request.done for request in made]
