"""Election algorithms without a log: exact message counts, one leader in a healthy network, and two in a partition."""

from collections.abc import Sequence
from functools import partial
from math import ceil, log2
from random import Random
from statistics import mean

import pytest

from quorate.protocols.raft import RaftOptions
from quorate.protocols.textbook.elections import Bully, ChangRoberts, HirschbergSinclair
from quorate.protocols.textbook.elections.bully import Victory
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.faults.shapes import halves, minority
from quorate.testkit.engine_simulator.measuring.advisory import AdvisoryWorld, MakeNode, name_of
from quorate.testkit.engine_simulator.measuring.agreement import (
    ALGORITHMS,
    EngineElectionCluster,
    advisory_cluster,
    agreed_leader,
    engine_cluster,
    measure_failover,
    measure_split_brain,
    settled_leader,
)
from quorate.testkit.engine_simulator.measuring.harness import Latencies, Request
from quorate.testkit.engine_simulator.world.network import frame_bytes
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

SIZES = (1, 2, 3, 5, 8, 13, 25)
RAFT_OPTIONS = RaftOptions(election_ticks=100, heartbeat_ticks=10, lease_ticks=15, commit_ticks=1)


def elected(make: MakeNode, ring: Sequence[int], *begin: int) -> dict[str, int]:
    """The messages of a first election, by type; all agree on the highest then. Without `begin`, all nodes begin at once."""
    world = AdvisoryWorld(make, ring, seed=1)
    world.elect(*(begin or ring))
    world.advance(SECOND // 2)

    assert {name_of(max(ring))} == set(world.following().values())
    return dict(world.counts.messages)


def after_faults(make: MakeNode, seed: int) -> AdvisoryWorld:
    """Crashes, restarts and partitions at any time, also in the middle of elections; then some time without them."""
    rng = Random(seed)
    ids = rng.sample(range(1, 8), rng.randint(2, 7))
    world = AdvisoryWorld(make, ids, seed)
    for _ in range(rng.randint(2, 8)):
        world.advance(rng.choice((1, 3, 20, 200, 1_100, 2_000)) * MILLISECOND)
        down = [id for id in ids if id not in world.nodes]
        match rng.choice(("crash", "restart", "cut", "heal")):
            case "crash" if len(world.nodes) > 1:
                world.crash(rng.choice(sorted(world.nodes)))
            case "restart" if down:
                world.advance(10 * MILLISECOND)  # its peers have noticed that it died
                world.restart(rng.choice(down))
            case "cut":
                names = rng.sample([name_of(id) for id in ids], len(ids))
                at = rng.randint(1, len(names))
                world.cut(halves(names[:at], names[at:]))
            case "heal":
                world.heal()
    world.heal()
    world.advance(5 * SECOND)
    return world


# --- exact counts ---


@pytest.mark.parametrize("nodes", SIZES)
def test_the_highest_bully_node_only_announces_itself(nodes: int) -> None:
    ids = range(1, nodes + 1)

    assert [(id, Victory()) for id in ids[:-1]] == Bully(nodes, ids).elect()
    assert nodes - 1 == sum(elected(Bully, ids, nodes).values())


@pytest.mark.parametrize("nodes", SIZES)
def test_the_lowest_bully_node_makes_every_node_query_all_higher_nodes(nodes: int) -> None:
    assert nodes * (nodes - 1) // 2 == elected(Bully, range(1, nodes + 1), 1).get("Election", 0)


@pytest.mark.parametrize("nodes", SIZES[1:])
def test_chang_roberts_is_expensive_on_a_descending_ring_and_cheap_on_an_ascending_one(nodes: int) -> None:
    falling, rising = (elected(ChangRoberts, ring) for ring in (range(nodes, 0, -1), range(1, nodes + 1)))

    assert {"Candidate": nodes * (nodes + 1) // 2, "Elected": nodes} == falling
    assert {"Candidate": 2 * nodes - 1, "Elected": nodes} == rising


@pytest.mark.full
def test_chang_roberts_takes_n_times_the_harmonic_number_on_average() -> None:
    nodes, rng = 16, Random(1)
    rings = [rng.sample(range(1, nodes + 1), nodes) for _ in range(400)]
    expected = nodes * sum(1 / place for place in range(1, nodes + 1))

    assert expected == pytest.approx(mean(elected(ChangRoberts, ring)["Candidate"] for ring in rings), rel=0.02)


@pytest.mark.parametrize("nodes", SIZES[2:])
def test_hirschberg_sinclair_sends_the_expected_messages_on_an_ascending_ring(nodes: int) -> None:
    """All ask two neighbours, and n of those 2n questions are answered. Then only the highest is left: it asks 2, 4, 8 ... on each side,
    and is answered over as many hops, until its questions go all the way round."""
    phases = ceil(log2(nodes))
    counts = elected(HirschbergSinclair, range(1, nodes + 1))

    assert 3 * nodes + sum(4 * 2**phase for phase in range(1, phases)) + 2 * nodes == counts["Probe"] + counts["Reply"]
    assert nodes == counts["Elected"]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("nodes", SIZES[1:])
def test_hirschberg_sinclair_stays_below_its_bound_on_any_ring(nodes: int) -> None:
    rng = Random(nodes)
    most = 0
    for _ in range(50):
        counts = elected(HirschbergSinclair, rng.sample(range(1, nodes + 1), nodes))
        most = max(most, counts["Probe"] + counts["Reply"])

    assert 0 < most < 8 * nodes * (1 + ceil(log2(nodes)))


# --- one leader without a partition ---


@pytest.mark.parametrize("make", ALGORITHMS.values(), ids=ALGORITHMS)
def test_after_any_faults_all_nodes_follow_the_highest_live_node(make: MakeNode) -> None:
    for seed in range(40):
        world = after_faults(make, seed)

        assert {name_of(max(world.nodes))} == set(world.following().values()), seed


@pytest.mark.parametrize("make", ALGORITHMS.values(), ids=ALGORITHMS)
@pytest.mark.parametrize(("takes_over", "leader"), [(True, "n5"), (False, "n4")])
def test_a_higher_node_that_comes_back_takes_over_if_it_may(make: MakeNode, takes_over: bool, leader: str) -> None:
    world = AdvisoryWorld(partial(make, takes_over=takes_over), [2, 5, 1, 4, 3], seed=1)
    world.elect(1)
    world.advance(SECOND)
    world.crash(5)
    world.advance(SECOND)
    assert "n4" == agreed_leader(world)
    world.restart(5)
    world.advance(SECOND)

    assert leader == agreed_leader(world)


# --- two leaders in a partition ---


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_without_a_log_both_sides_of_a_partition_have_a_leader(algorithm: str) -> None:
    found = measure_split_brain(advisory_cluster(algorithm, 1, nodes=5), 1)

    assert found.in_one_epoch
    assert found.together_ns > 3 * SECOND


def raft_cut_off() -> tuple[EngineElectionCluster, Node]:
    """Five nodes, and their leader, which has just been cut off with one other."""
    world = EngineElectionCluster(load("raft"), RAFT_OPTIONS, frame_bytes, 1, nodes=5, latencies=Latencies())
    world.boot()
    leader = settled_leader(world, 1)
    world.cut(minority([leader, *(name for name in world.nodes if name != leader)]))
    return world, world.nodes[leader]


def holders(world: EngineElectionCluster, write: Request) -> list[str]:
    """The nodes that have the write in their logs."""
    token = write.operation.token
    return [name for name, node in world.nodes.items() if token in {entry.origin for entry in node.disk.durable.entries.values()}]


def test_with_a_log_a_deposed_leader_writes_nothing() -> None:
    world, old = raft_cut_off()
    late = world.submit(old)  # the old leader does not know yet that it has lost its quorum
    world.advance(2 * SECOND)
    new = world.write_one()
    refused = world.submit(old)
    assert old.name in holders(world, late)
    world.network.heal()
    world.advance(2 * SECOND)

    assert (True, False, False) == (new.done, late.done, refused.done)
    assert ([], list(world.nodes)) == (holders(world, late), holders(world, new))


def test_with_a_log_two_simultaneous_leaders_have_different_epochs() -> None:
    """A leader that is paused does not notice that it has been deposed."""
    world, old = raft_cut_off()
    old.paused = True
    world.advance(3 * SECOND)
    epochs = dict(world.leading())

    assert 2 == len(epochs)
    assert epochs.pop(old.name) < max(epochs.values())


# --- what is measured ---


def test_engines_and_logless_algorithms_have_the_same_measurements() -> None:
    raft = measure_failover(engine_cluster(load("raft"), RAFT_OPTIONS, frame_bytes, 1, nodes=3), 1)
    bully = measure_failover(advisory_cluster("bully", 1, nodes=3), 1)

    # The engine waits for the lease of the dead leader, bully for its answer. Of bully's two nodes one asks two and the other one; the
    # lower one gets an answer; the winner tells both, the dead one too.
    assert 100 * MILLISECOND < raft.took_ns < SECOND
    assert 80 * MILLISECOND < bully.took_ns < 120 * MILLISECOND
    assert 2 + 1 + 1 + 2 == bully.messages
