"""What the simulator measures of engines: exact counts, figures that a seed alone decides, and faults that do what they say."""

import pytest

from quorate.protocols.logship import LogshipOptions
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.faults.shapes import isolate
from quorate.testkit.engine_simulator.measuring.basic import basic
from quorate.testkit.engine_simulator.measuring.catchup import catch_up
from quorate.testkit.engine_simulator.measuring.commits import batched, contended, idle, read_after_write, single_request
from quorate.testkit.engine_simulator.measuring.elections import crash, crash_with_lag
from quorate.testkit.engine_simulator.measuring.harness import COUNTABLE, Harness, Latencies, MeasurementError
from quorate.testkit.engine_simulator.measuring.loops import write_at_all_nodes
from quorate.testkit.engine_simulator.measuring.partitions import DURATION_NS, SHAPES, in_the_middle, measure_partition, star
from quorate.testkit.engine_simulator.measuring.textbook import TEXTBOOK_RAFT
from quorate.testkit.engine_simulator.world.network import frame_bytes
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from tests.support.protocols.measured_options import OPTIONS, RAFT, RAFT_OPTIONS
from tests.support.seeds import first_in_gate

# --- invariants ---


@pytest.mark.parametrize(
    ("engine", "kinds"),
    [
        # One append to each of two followers, one acknowledgement each when it is durable there; and since no other write follows to
        # carry the commit index, a notice to each at the next tick.
        ("raft", {"Append": 2, "Appended": 2, "Commit": 2}),
        ("zab", {"Proposal": 2, "Ack": 2, "Commit": 2}),
        ("multipaxos", {"Accept": 2, "Accepted": 2, "Chosen": 2}),
        # Each follower's parked fetch is answered with the entry. It fetches again at once, reports its new durable offset with the same
        # fetch, receives the high watermark, and fetches again.
        ("kraft", {"Fetch": 6, "Fetched": 4}),
    ],
)
def test_a_single_write_on_three_nodes_costs_the_expected_messages(engine: str, kinds: dict[str, int]) -> None:
    cost = single_request(load(engine), OPTIONS[engine], frame_bytes, 1)

    assert kinds == cost.kinds
    assert sum(kinds.values()) == cost.messages
    # One round trip plus the follower's fsync. The leader's fsync runs in parallel.
    assert (2, 1) == (cost.delays, cost.fsyncs_before)
    assert 3 == cost.fsyncs


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_single_write_costs_three_messages_for_each_follower_of_raft(nodes: int) -> None:
    assert 3 * (nodes - 1) == single_request(RAFT, RAFT_OPTIONS, frame_bytes, 1, nodes=nodes).messages


def test_a_write_through_a_follower_adds_the_trip_to_the_leader() -> None:
    cost = single_request(RAFT, RAFT_OPTIONS, frame_bytes, 1, at_leader=False)

    assert (4, True) == (cost.delays, cost.redirected)


def test_two_writes_at_two_nodes_at_once_cost_two_writes_where_one_leader_orders_them() -> None:
    cost = contended(RAFT, RAFT_OPTIONS, frame_bytes, 1)

    assert (4, 6) == (cost.delays, cost.fsyncs)
    assert 10 <= cost.messages <= 12  # one notice of the commit index may cover both


@pytest.mark.full
def test_throughput_with_writers_at_all_nodes_is_limited_by_the_trip_to_the_leader() -> None:
    """A write takes 4 ms at the leader, and 6 with the trip to it, which two thirds of the writers need."""
    rate, slowest_ms = write_at_all_nodes(RAFT, RAFT_OPTIONS, frame_bytes, 1)

    assert 2_900 < rate < 3_200
    assert 6 == round(slowest_ms)


def test_reads_write_nothing_and_a_lease_sends_nothing() -> None:
    read, elsewhere, lease = (
        single_request(RAFT, RAFT_OPTIONS, frame_bytes, 1, kind=kind, at_leader=leader)
        for kind, leader in (("read", True), ("read", False), ("lease", True))
    )

    assert ({"Heartbeat": 2, "HeartbeatReply": 2}, 2, 0) == (read.kinds, read.delays, read.fsyncs)
    assert (6, 4, False) == (elsewhere.messages, elsewhere.delays, elsewhere.redirected)
    assert (0, 0, 0) == (lease.messages, lease.delays, lease.fsyncs)


def test_writes_in_the_same_turn_share_messages_and_fsyncs() -> None:
    messages, _, fsyncs = batched(RAFT, RAFT_OPTIONS, frame_bytes, 1, 64)

    assert 3 / 64 == fsyncs
    assert 4 / 64 <= messages <= 6 / 64


def test_an_idle_leader_and_its_followers_exchange_ten_heartbeats_a_second_each_way() -> None:
    messages, _, kinds = idle(RAFT, RAFT_OPTIONS, frame_bytes, 1)

    assert (40.0, {"Heartbeat": 200, "HeartbeatReply": 200}) == (messages, kinds)


def test_textbook_raft_sends_only_append_entries() -> None:
    """The commit index is piggybacked on the next append, which may be a heartbeat."""
    write, read = (single_request(TEXTBOOK_RAFT, RAFT_OPTIONS, frame_bytes, 1, kind=kind) for kind in ("write", "read"))
    messages, _, kinds = idle(TEXTBOOK_RAFT, RAFT_OPTIONS, frame_bytes, 1)

    assert {"Append": 2, "Appended": 2} == write.kinds == read.kinds
    assert (40.0, {"Append": 200, "Appended": 200}) == (messages, kinds)


def test_a_read_right_after_a_write_waits_for_disks_only_where_heartbeats_are_appends() -> None:
    assert (0, 1) == tuple(read_after_write(engine, RAFT_OPTIONS, frame_bytes, 1) for engine in (RAFT, TEXTBOOK_RAFT))


def test_basic_paxos_pays_two_phases_and_a_proposers_fsync_for_each_value() -> None:
    cost = basic(lambda message: 1)

    assert {"Prepare": 2, "Promise": 2, "Accept": 2, "Accepted": 2} == cost.kinds
    assert (4, 3, 7) == (cost.delays, cost.fsyncs_before, cost.fsyncs)


# --- crashes ---


def test_closed_connections_are_detected_at_once_and_silence_after_an_election_timeout() -> None:
    closed, silent = (crash(RAFT, RAFT_OPTIONS, frame_bytes, 1, nodes=3, closes=closes) for closes in (True, False))
    timeout_ns = 100 * 10 * MILLISECOND

    assert closed.elected_ns < timeout_ns // 2
    # The last heartbeat may have come shortly before the crash, or one period earlier.
    assert silent.elected_ns > timeout_ns - 10 * 10 * MILLISECOND
    assert all(each.elected_ns < each.served_ns and each.messages < each.served_messages for each in (closed, silent))


def test_a_disconnect_is_reported_after_the_last_message() -> None:
    """Otherwise a follower would consider the dead leader alive again, and wait for a whole election timeout."""
    slow = Harness(RAFT, RAFT_OPTIONS, lambda message: 10_000, 1, latencies=Latencies(bytes_per_s=1_000_000))
    leader = slow.boot()
    for _ in range(3):
        slow.submit(leader)  # 10 ms on the line, each
    slow.crash(leader)
    died_ns = slow.now
    slow.run(lambda: slow.leader() is not None, 10 * SECOND, "an election")

    assert slow.now - died_ns < 100 * 10 * MILLISECOND // 2


@pytest.mark.parametrize(("engine", "question"), [("raft", "PreVote"), ("kraft", "PreVote"), ("multipaxos", "Ask")])
def test_each_round_of_vote_requests_counts_as_one_attempt(engine: str, question: str) -> None:
    world = Harness(load(engine), OPTIONS[engine], frame_bytes, 1, latencies=Latencies())
    world.boot()

    assert world.counts.messages[question] == 2 * len(world.election_history.attempts) > 0


def test_one_zab_election_round_counts_as_one_attempt() -> None:
    assert {1} == {crash(load("zab"), OPTIONS["zab"], frame_bytes, seed, nodes=5, closes=True).attempts for seed in range(3)}


@pytest.mark.full
def test_a_follower_that_lags_is_not_elected_and_delays_a_quorum_that_needs_it() -> None:
    needed, needless = (crash_with_lag(RAFT, RAFT_OPTIONS, frame_bytes, 1, nodes=nodes, lag=5_000) for nodes in (3, 5))

    assert not needed.leader_lagged
    assert needed.served_ns - needed.elected_ns > needless.served_ns - needless.elected_ns
    assert needed.aligned_ns >= needed.served_ns


def test_textbook_raft_goes_back_one_entry_a_round_trip() -> None:
    hinted, gradual = (crash_with_lag(engine, RAFT_OPTIONS, frame_bytes, 1, nodes=3, lag=100) for engine in (RAFT, TEXTBOOK_RAFT))

    assert hinted.aligned_ns - hinted.elected_ns < 20 * MILLISECOND
    assert gradual.aligned_ns - gradual.elected_ns > 100 * 2 * MILLISECOND


@pytest.mark.full
def test_catching_up_by_a_snapshot_sends_the_state_instead_of_the_history() -> None:
    log, snapshot = (catch_up(RAFT, RAFT_OPTIONS, frame_bytes, 1, by_snapshot=by, lag=13_000) for by in (False, True))

    assert log.bytes > 4 * snapshot.bytes
    assert snapshot.took_ns < log.took_ns


def test_an_unused_catch_up_method_is_not_measured() -> None:
    """Entries within the margin that engines keep below a snapshot are sent from the log."""
    with pytest.raises(MeasurementError, match="to catch up from a snapshot, but it used the log"):
        catch_up(RAFT, RAFT_OPTIONS, frame_bytes, 1, by_snapshot=True, lag=3_000)


# --- partitions ---


def test_a_star_leaves_only_the_links_of_its_centre() -> None:
    names = ["n1", "n2", "n3", "n4", "n5"]
    pairs = {(one, other) for one in names for other in names if one != other}

    assert {pair for pair in pairs if "n5" in pair} == pairs - set(star(names))


def test_the_leader_can_be_placed_at_the_centre_of_a_bridge() -> None:
    assert ["n2", "n3", "n1", "n4", "n5"] == in_the_middle(["n1", "n2", "n3", "n4", "n5"])


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("shape", "leader"),
    [
        ("leader cut off", "another"),
        ("leader deaf", "another"),
        ("one link cut", "the old leader"),
        ("star, leader at its edge", "another"),
    ],
)
def test_the_expected_node_leads_under_each_partition(shape: str, leader: str) -> None:
    found = measure_partition(RAFT, RAFT_OPTIONS, frame_bytes, 1, next(each for each in SHAPES if each.name == shape))

    assert leader == found.leader
    assert (0 if leader == "the old leader" else 1) == found.changes
    # The cluster is unavailable only during the election.
    assert 0 < found.gap_ms < (1 - found.available) * DURATION_NS / MILLISECOND + 300


@pytest.mark.full
@pytest.mark.parametrize("engine", first_in_gate(sorted(OPTIONS)))
@pytest.mark.parametrize("seed", first_in_gate([1, 2]))
def test_every_engine_finds_the_only_node_that_sees_a_quorum(engine: str, seed: int) -> None:
    """This holds for any node number, although each of the other nodes is a candidate too."""
    found = measure_partition(load(engine), OPTIONS[engine], frame_bytes, seed, SHAPES[-2])

    assert "star, leader at its edge" == SHAPES[-2].name
    assert ("another", 1) == (found.leader, found.changes)


@pytest.mark.full
def test_a_write_is_acknowledged_when_two_of_three_disks_hold_it_and_by_log_shipping_when_one_does() -> None:
    alone = SHAPES[0]
    raft = measure_partition(RAFT, RAFT_OPTIONS, frame_bytes, 1, alone)
    shipped = measure_partition(load("logship"), LogshipOptions(), frame_bytes, 1, alone)

    assert (2, "another") == (raft.disks, raft.leader)
    assert (1, "the old leader", 1.0) == (shipped.disks, shipped.leader, shipped.available)


# --- the rig ---


def rig(seed: int = 1) -> Harness:
    return Harness(RAFT, RAFT_OPTIONS, frame_bytes, seed, latencies=COUNTABLE)


def test_a_timeout_names_the_awaited_condition() -> None:
    world = rig()
    leader = world.boot()
    world.network.cut(isolate(list(world.nodes), leader.name))
    request = world.submit(leader)

    with pytest.raises(MeasurementError, match=r"raft, seed 1: an answer took more than 0\.1 s"):
        world.run(lambda: request.done, SECOND // 10, "an answer")


def test_a_cut_link_counts_what_was_sent_into_it() -> None:
    world = rig()
    leader = world.boot()
    world.network.cut(isolate(list(world.nodes), leader.name))
    before = world.counts.copy()
    world.submit(leader)

    assert {"Append": 2} == world.counts.since(before).messages


def test_frames_wait_for_those_before_them_on_their_link() -> None:
    slow = Harness(RAFT, RAFT_OPTIONS, lambda message: 1_000, 1, latencies=Latencies(fsync_ns=0, bytes_per_s=1_000_000))
    leader = slow.boot()
    slow.advance(SECOND)
    first = slow.submit(leader)
    second = slow.submit(leader)
    slow.run(lambda: first.done and second.done, SECOND, "two writes")

    # Each direction takes 1 ms of transmission and 1 ms of latency. The second frame queues behind the first.
    assert 4 * MILLISECOND == first.took_ns
    assert second.took_ns == first.took_ns + MILLISECOND
