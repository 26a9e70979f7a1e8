"""Liveness never waits behind data, nothing is sent twice to a receiving follower, and dead connections are replaced, on every engine."""

import asyncio
from contextlib import contextmanager, suppress
from math import ceil
from random import Random

import pytest

from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.peers.delivery import Delivery
from quorate.cluster.peers.peers import PeerLink
from quorate.cluster.replica.snapshot_transfers import CHUNK_BYTES
from quorate.cluster.wire import tcp
from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster, resolve
from quorate.testkit.node_simulator.packets.paths import both_ways
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings

LARGE = Random(1).randbytes(1400 << 10)
THIN = 400_000
"""Bytes per second, at which the large value takes more than three election timeouts."""
every_engine = pytest.mark.parametrize(
    "engine", [pytest.param(each, marks=() if each == "raft" else pytest.mark.full) for each in CONSENSUS]
)


class Scene:
    """A cluster with the default timing, and a client that has written once."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.client, self._process = cluster.client("c1")
        self.run(self.client.put("small", "0", timeout=10))
        cluster.run_for(SECOND // 2)
        self.leader = cluster.leader()
        self.followers = [name for name in cluster.hosts if name != self.leader]
        self.term = self.highest_term()

    def run(self, work):
        return self.cluster.run(self.start(work))

    def start(self, work):
        return self._process.spawn(work)

    def highest_term(self):
        return max(replica.core.status.term for replica in self.cluster.replicas())

    def network(self, name):
        return self.cluster.hosts[name].node.opened.network

    def sent_bytes(self):
        return sum(self.network(name).byte_count for name in self.cluster.hosts if self.cluster.hosts[name].is_up)

    def connections(self):
        return {connection for name in self.cluster.hosts for connection in self.network(name).inbound}

    def cut_everything(self):
        pairs = [*self.cluster.links(), *(pair for name in self.cluster.hosts for pair in both_ways("c1", name))]
        self.cluster.cut(pairs)
        return pairs

    def write_within(self, seconds):
        """Returns True if a write succeeds within this much virtual time."""
        with suppress(QuorateError):
            return bool(self.run(self.client.put("small", "1", timeout=seconds)))
        return False


@contextmanager
def scene(engine="raft", seed=1, **settings):
    with quiet_cluster(seed, RunSettings(engine=engine, packet_level=True, **{"timing": TimingConfig(), **settings})) as cluster:
        yield Scene(cluster)


def thin_followers(it):
    for name in it.followers:
        it.cluster.paths.limit(name, THIN)


def thin_leader(it):
    it.cluster.paths.limit(it.leader, 2 * THIN)


def lossy_regions(it):
    it.cluster.set(it.cluster.links(), Rule(delay_ns=40 * MILLISECOND, drop_ppm=10_000))


async def one_large_value(client):
    await client.put("large", LARGE, timeout=60)


async def many_medium_values(client):
    async def put(number):
        await asyncio.sleep(number / 1000)
        await client.put(f"medium/{number}", LARGE[: len(LARGE) // 200], timeout=60)

    await asyncio.gather(*map(put, range(200)))


@every_engine
@pytest.mark.parametrize("load", [one_large_value, pytest.param(many_medium_values, marks=pytest.mark.full)])
@pytest.mark.parametrize(
    "slow_down", [thin_followers, *(pytest.param(each, marks=pytest.mark.full) for each in (thin_leader, lossy_regions))]
)
def test_bulk_data_deposes_no_leader_expires_no_lease_and_is_sent_once(engine, load, slow_down):
    with scene(engine) as it:
        holder, process = it.cluster.client("c2")

        async def hold():
            return await holder.lease(ttl=2)

        lease = it.cluster.run(process.spawn(hold()))
        slow_down(it)
        before, connections = it.sent_bytes(), it.connections()

        it.run(load(it.client))

        assert it.cluster.run_until(it.cluster.has_converged, 60 * SECOND)
        assert (it.term, False, connections) == (it.highest_term(), lease.lost.is_set(), it.connections())
        assert 2 * len(LARGE) <= it.sent_bytes() - before < 2.2 * len(LARGE)


@pytest.mark.full
def test_a_large_value_deposes_the_leader_if_heartbeats_cannot_overtake_it(monkeypatch):
    monkeypatch.setattr(Delivery, "has_backlog", False)
    with scene() as it:
        thin_followers(it)
        it.start(one_large_value(it.client))

        assert it.cluster.run_until(lambda: it.highest_term() > it.term, 10 * SECOND)


@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_large_value_is_sent_again_if_the_engine_does_not_know_that_it_is_in_transit(engine, monkeypatch):
    monkeypatch.setattr(Delivery, "is_in_transit", lambda self, group: False)
    with scene(engine) as it:
        thin_followers(it)
        before = it.sent_bytes()
        it.start(one_large_value(it.client))

        assert it.cluster.run_until(lambda: it.sent_bytes() - before > 3 * len(LARGE), 10 * SECOND)


@pytest.mark.full
def test_a_write_that_takes_minutes_on_a_very_thin_link_is_proposed_once():
    with scene() as it:
        for name in it.followers:
            it.cluster.paths.limit(name, 32_000)
        last = next(it.cluster.replicas()).core.status.last

        it.run(it.client.put("large", LARGE, timeout=120))

        assert it.term == it.highest_term()
        entries = it.cluster.hosts[it.leader].node.groups["default"].core.state.log.entries
        assert 1 == sum(len(entry.data) > len(LARGE) for entry in entries if entry.index > last)


@every_engine
@pytest.mark.parametrize("bytes_per_s", [THIN, pytest.param(20_000, marks=pytest.mark.exhaustive)])
@pytest.mark.full
def test_a_follower_behind_a_thin_link_gets_each_chunk_of_a_snapshot_once(engine, bytes_per_s):
    with scene(engine) as it:
        late = it.cluster.hosts[it.followers[0]]
        late.crash(power_loss=False)
        it.cluster.run_for(2 * SECOND)  # A follower that seems alive would be offered an earlier snapshot.
        for number in range(3):
            it.run(it.client.put(f"large/{number}", LARGE[number : number + (200 << 10)], timeout=10))
        for replica in it.cluster.replicas():
            object.__setattr__(replica.core.state.options, "margin_bytes", 0)
            for _ in range(300 if engine == "fastpaxos" else 0):  # It keeps a window of slots.
                it.run(it.client.put("small", "2"))
            snapshot = it.cluster.run(it.cluster.hosts[replica.node].process.spawn(replica.snapshots.take()))
        it.cluster.paths.limit(late.name, bytes_per_s)

        late.start()

        assert it.cluster.run_until(it.cluster.has_converged, 600 * SECOND)
        assert it.term == it.highest_term()
        sent_count = sum(replica.snapshots._transfers.sent_chunk_count for replica in it.cluster.replicas())
        assert ceil(snapshot.size / CHUNK_BYTES) == sent_count


@pytest.mark.exhaustive(keep=3)
@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_new_leader_is_elected_while_a_large_entry_must_cross_thin_links(engine):
    """Only one follower has the entry. With Paxos, the other one can be the candidate, and must then wait for a large promise."""
    for seed in range(4):
        with scene(engine, seed) as it:
            behind = it.followers[seed % 2]
            it.cluster.paths.limit(behind, THIN // 2)
            it.run(one_large_value(it.client))
            before = sum(it.network(name).byte_count for name in it.followers)

            it.cluster.hosts[it.leader].crash(power_loss=True)

            assert it.write_within(25)
            assert it.sent_bytes() - before < 2.3 * len(LARGE)


@pytest.mark.parametrize("bytes_per_s", [THIN, pytest.param(20_000, marks=pytest.mark.full)])
def test_a_client_on_a_thin_link_writes_and_reads_a_large_value_on_one_connection(bytes_per_s):
    with scene() as it:
        it.cluster.paths.limit("c1", bytes_per_s)
        connection = it.client._leader.connection

        it.run(it.client.put("large", LARGE, timeout=100))

        assert it.run(it.client.get("large", timeout=100)).value == LARGE
        assert connection is it.client._leader.connection
        assert sum(each._received_bytes for each in it.client._network.open_connections()) < 1.1 * len(LARGE)


@every_engine
@pytest.mark.parametrize(
    "blackout_ms", [7_100, *(pytest.param(each, marks=pytest.mark.full) for each in (1_700, 2_500, 3_300, 4_000, 14_000))]
)
def test_writes_resume_after_a_blackout_without_waiting_for_the_backoff_of_tcp(engine, blackout_ms):
    with scene(engine) as it:
        pairs = it.cut_everything()
        it.start(it.client.put("waiting", "1", timeout=60))
        it.cluster.run_for(blackout_ms * MILLISECOND)

        it.cluster.restore(pairs)

        assert it.write_within(1.5)


@every_engine
def test_connections_that_a_firewall_has_forgotten_are_replaced_before_the_kernel_gives_up(engine):
    with scene(engine) as it:
        it.cluster.paths.forget()

        assert it.write_within(4)


@pytest.mark.full
def test_forgotten_connections_cause_a_long_outage_if_they_are_not_replaced(monkeypatch):
    monkeypatch.setattr(PeerLink, "replace", lambda self, is_stuck: None)
    with scene() as it:
        it.cluster.paths.forget()

        assert not it.write_within(4)


@every_engine
@pytest.mark.parametrize("value_bytes", [pytest.param(4 << 10, marks=pytest.mark.full), 200 << 10])
@pytest.mark.parametrize("election_timeout_ms", [1_000, pytest.param(6_000, marks=pytest.mark.full)])
def test_a_leader_whose_large_packets_are_dropped_gives_way(engine, value_bytes, election_timeout_ms):
    with scene(engine, timing=TimingConfig(election_timeout_ms=election_timeout_ms)) as it:
        it.cluster.paths.black_hole([pair for name in it.followers for pair in both_ways(it.leader, name)], 1_000)

        it.run(it.client.put("large", LARGE[:value_bytes], timeout=15))

        assert it.cluster.leader() in it.followers


@pytest.mark.full
@every_engine
@pytest.mark.parametrize("gap_ms", [1_500, 2_000])
def test_a_leader_gives_way_although_its_links_get_stuck_in_turns(engine, gap_ms):
    with scene(engine) as it:
        for name in it.followers:
            it.cluster.paths.black_hole(both_ways(it.leader, name), 1_000)
            put = it.start(it.client.put("large", LARGE[: 4 << 10], timeout=15))
            it.cluster.run_for(gap_ms * MILLISECOND)
        it.cluster.run(put)

        assert it.cluster.leader() in it.followers


@pytest.mark.full
@every_engine
def test_a_leader_gives_way_if_only_the_large_packets_of_a_relayed_client_are_dropped(engine):
    with scene(engine) as it:
        it.cluster.cut(both_ways("c1", it.leader))
        it.cluster.paths.black_hole([pair for name in it.followers for pair in both_ways(it.leader, name)], 1_300)

        it.run(it.client.put("large", LARGE[: 4 << 10], timeout=15))

        assert it.cluster.leader() in it.followers


@pytest.mark.parametrize("trouble", ["paused", "distant"])
def test_a_peer_that_is_paused_or_distant_keeps_its_connections(trouble):
    with scene() as it:
        connections, slow = it.connections(), it.cluster.hosts[it.followers[0]]
        if trouble == "paused":
            slow.pause()
        else:
            it.cluster.set([pair for pair in it.cluster.links() if slow.name in pair], Rule(delay_ns=1_200 * MILLISECOND))
        it.cluster.run_for(4 * SECOND)
        it.cluster.heal()
        it.cluster.run_for(3 * SECOND)

        assert connections == it.connections()


def test_a_connection_attempt_does_not_wait_for_the_kernel_to_repeat_a_lost_syn():
    async def connect(address):
        return await tcp.connect(asyncio.Protocol, await resolve(*tcp.split_address(address)))

    with scene() as it:
        it.cluster.cut(both_ways("c1", it.leader))
        connecting = it.start(connect(it.cluster.hosts[it.leader].address))
        it.cluster.run_for(3_100 * MILLISECOND)

        it.cluster.restore(both_ways("c1", it.leader))

        assert it.cluster.run_until(connecting.done, SECOND // 2)
        assert not connecting.result()[0].is_closing()


def test_a_client_whose_path_to_the_leader_has_gone_silent_is_relayed_without_another_wait():
    with scene() as it:
        it.cluster.run_for(5 * SECOND)  # Clients are more patient with a new leader.
        it.cluster.cut(both_ways("c1", it.leader))

        assert it.write_within(1.2)


@pytest.mark.parametrize("direction", ["download", pytest.param("upload", marks=pytest.mark.full)])
def test_a_large_request_that_times_out_names_the_slow_link_and_does_not_block_later_requests(direction):
    with scene() as it:
        it.run(one_large_value(it.client))
        it.cluster.paths.limit("c1", 60_000)

        with pytest.raises(QuorateError, match=r"a large transfer .* raise the timeout"):
            it.run(it.client.get("large", timeout=3) if direction == "download" else it.client.put("large", LARGE, timeout=3))

        assert it.write_within(3)


@pytest.mark.full
@pytest.mark.parametrize("value_bytes", [5_000, 200_000])
def test_a_client_whose_large_packets_do_not_reach_the_leader_is_relayed(value_bytes):
    with scene() as it:
        it.cluster.run_for(5 * SECOND)
        it.cluster.paths.black_hole([("c1", it.leader)], 1_000)

        for _ in range(2):
            assert it.run(it.client.put("large", LARGE[:value_bytes], timeout=10))
            it.cluster.run_for(20 * SECOND)


@pytest.mark.full
def test_a_chunk_of_a_backup_may_arrive_after_its_timeout():
    async def first_chunk(client, node):
        await client.ask(node, "backup", "default", keep_connection=True)
        return await client.ask(node, "backup_piece", timeout=2, keep_connection=True)

    with scene() as it:
        it.run(one_large_value(it.client))
        it.cluster.paths.limit("c1", 20_000)

        assert len(it.run(first_chunk(it.client, it.leader))) == 256 << 10
