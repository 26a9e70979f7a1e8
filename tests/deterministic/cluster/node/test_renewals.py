"""Lease renewals take any path to the leader, pass bulk data, and share read barriers. Watches do not poll."""

import asyncio
from collections import Counter
from contextlib import contextmanager

import pytest

from quorate import Consistency
from quorate.cluster.client import Client
from quorate.cluster.client.leader import Leader
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.kv import forwarding
from quorate.cluster.kv_api import commands
from quorate.cluster.replica.barriers import IDLE_BARRIER_MS, ReadBarriers
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import LeaseNotFound, NotLeader
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.packets.paths import both_ways
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet

ENGINES = [pytest.param(engine, marks=() if engine == "raft" else pytest.mark.full) for engine in CONSENSUS]
LARGE = bytes(1_400_000)
NEVER_MS = 1 << 60


class World:
    """A cluster with default timing, a client that is connected to all nodes, and a count of the requests that each node has received."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster, self.requests = cluster, Counter()
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        self.leader = cluster.leader()
        self.followers = [name for name in cluster.hosts if name != self.leader]
        self.client: Client = self.do(cluster.client("c1")[0].start())
        assert cluster.run_until(lambda: all(each.is_responsive for each in self.client._network.endpoints), LIMIT)

    def do(self, work):
        async def wait():
            return await work

        return do(self.cluster, wait())

    def lease(self, ttl: float):
        lease = self.do(self.client.lease(ttl=ttl))
        self.cluster.run_for(10 * MILLISECOND)
        return lease

    def call(self, node: str, method: str, *params: object):
        async def call():
            return await self.client._network.find(node, None).connection.call(method, ("default", *params), NEVER_MS)

        return self.do(call())

    def keeps(self, lease, duration_s: float) -> bool:
        return not self.cluster.run_until(lease.lost.is_set, int(duration_s * SECOND))

    def isolate(self, name: str) -> None:
        self.cluster.cut([pair for pair in self.cluster.links() if name in pair])


@pytest.fixture
def running(monkeypatch):
    @contextmanager
    def run(**settings):
        with quiet_cluster(1, RunSettings(timing=TimingConfig(), timeout_ms=30_000, timer_rests=True, **settings)) as cluster:
            world, dispatch = World(cluster), ServerConnection.dispatch

            def count(connection, id, method, params):
                world.requests[method] += 1
                dispatch(connection, id, method, params)

            monkeypatch.setattr(ServerConnection, "dispatch", count)
            yield world

    return run


FAULTS = {
    "killed": lambda world: world.cluster.hosts[world.leader].crash(power_loss=False),
    "powered off": lambda world: world.cluster.hosts[world.leader].crash(power_loss=True),
    "paused": lambda world: world.cluster.hosts[world.leader].pause(),
    "isolated": lambda world: world.isolate(world.leader),
    "unreachable": lambda world: world.cluster.cut(both_ways("c1", world.leader)),
}


@pytest.mark.full
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_lease_outlasts_the_leader_without_a_search(running, engine, fault, monkeypatch):
    with running(engine=engine) as world:
        lease = world.lease(5)
        monkeypatch.setattr(Leader, "search", lambda leader: None)
        monkeypatch.setattr(Leader, "learn", lambda *_: None)
        FAULTS[fault](world)

        assert world.keeps(lease, 6)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("cut_off", [0, 1])
def test_a_follower_that_is_cut_off_does_not_keep_a_renewal(running, cut_off, monkeypatch):
    with running() as world:
        lease = world.lease(1)
        monkeypatch.setattr(Leader, "search", lambda leader: None)
        world.cluster.cut(both_ways("c1", world.leader))
        world.isolate(world.followers[cut_off])

        assert world.keeps(lease, 3)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.interpreted("counts requests by patching dispatch")
def test_renewals_wait_for_the_election_and_travel_in_batches(running, engine):
    with running(engine=engine) as world:
        leases = [world.do(world.client.lease(ttl=600)) for _ in range(20)]
        world.cluster.run_for(100 * MILLISECOND)
        FAULTS["killed"](world)
        world.cluster.run_for(10 * MILLISECOND)

        async def renew():
            return await asyncio.gather(*(lease.keep_alive() for lease in leases))

        assert [600_000] * 20 == world.do(renew())
        assert 20 == world.requests["keep_alive"]
        assert 1 <= world.requests["keep_all_alive"] <= 5


@pytest.mark.full
@pytest.mark.parametrize("change", ["killed", "transfer"])
@pytest.mark.interpreted("counts requests by patching dispatch")
def test_the_client_returns_to_the_direct_path(running, change):
    with running() as world:
        lease = world.lease(600)
        if change == "killed":
            FAULTS["killed"](world)
        else:
            world.call(world.leader, "transfer", world.followers[0])
        for _ in range(2):
            world.do(lease.keep_alive())
            world.cluster.run_for(100 * MILLISECOND)
        world.requests.clear()
        for _ in range(2):
            world.do(lease.keep_alive())

        assert {"keep_alive": 2} == world.requests


def test_a_follower_confirms_only_what_the_leader_would(running, monkeypatch):
    monkeypatch.setattr(forwarding, "HOLD_MS_MAX", 300)
    with running() as world:
        (one, other), id = world.followers, world.lease(600).id
        assert [600_000] == world.call(one, "keep_alive", id, 5, 77, False)
        assert [600_000] == world.call(other, "keep_alive", id, 5, 77, False), "a copy of a renewal is not a second owner"
        for refused in [(id, 4, 77, False), (id + 1, 0, 0, False), (id,), (id, 6, 77)]:  # The last two come from earlier releases.
            with pytest.raises(NotLeader):
                world.call(one, "keep_alive", *refused)

        world.isolate(one)
        world.do(world.client.revoke_lease(id))
        with pytest.raises(NotLeader):
            world.call(one, "keep_alive", id, 0, 0, False)


def test_two_owners_are_noticed_on_different_paths(running):
    with running() as world:
        lease = world.lease(600)
        world.call(world.followers[0], "keep_alive", lease.id, 0, 77, False)

        with pytest.raises(LeaseNotFound, match="second owner"):
            world.do(lease.keep_alive())


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("direction", ["put", "get"])
def test_a_renewal_passes_a_large_transfer_on_the_link_of_its_client(running, direction, nodes):
    with running(nodes=nodes, packet_level=True) as world:
        world.do(world.client.put("large", LARGE))
        lease = world.lease(1)
        world.cluster.paths.limit("c1", 500_000)
        world.do(world.client.put("large", LARGE) if direction == "put" else world.client.get("large"))

        assert world.keeps(lease, 1)


@pytest.mark.parametrize("fault", ["killed", *(pytest.param(each, marks=pytest.mark.full) for each in FAULTS if each != "killed")])
def test_a_renewal_passes_large_transfers_from_the_followers_when_the_leader_is_lost(running, fault):
    with running(packet_level=True) as world:
        world.do(world.client.put("large", LARGE))
        lease = world.lease(8)
        world.cluster.paths.limit("c1", 200_000)

        async def read_from_each_follower():
            for name in world.followers:
                connection = world.client._network.find(name, None).connection
                response = connection.call("query", ("default", int(Consistency.LOCAL), commands.encode(commands.get("large"))), NEVER_MS)
                response.add_done_callback(lambda each: each.exception())

        world.do(read_from_each_follower())
        FAULTS[fault](world)

        assert world.keeps(lease, 10)
        assert any(world.client._network.find(name, None).connection.is_receiving for name in world.followers)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_lease_is_not_lost_because_its_grant_was_slow(running, nodes):
    with running(nodes=nodes, packet_level=True) as world:
        world.do(world.client.put("session", ""))
        for machine in world.followers or ["c1"]:
            world.cluster.paths.limit(machine, 1_000_000)

        async def grant_behind_a_large_write():
            return (await asyncio.gather(world.client.put("large", LARGE), world.client.lease(ttl=1)))[1]

        assert world.keeps(world.do(grant_behind_a_large_write()), 1)


@pytest.mark.parametrize("writer", ["c1", pytest.param("c2", marks=pytest.mark.full)])
@pytest.mark.parametrize("engine", ENGINES)
def test_a_renewal_after_an_election_does_not_wait_for_a_checkpoint_behind_a_large_write(running, engine, writer):
    """A holder that is itself the writer renews through a follower."""
    with running(engine=engine, packet_level=True) as world:
        lease, cluster = world.lease(10), world.cluster
        client = world.client if writer == "c1" else world.do(cluster.client(writer)[0].start())
        FAULTS["killed"](world)
        world.do(client.put("after the election", ""))
        leader = next(each for each in cluster.replicas() if each.node == cluster.leader())
        assert cluster.run_until(lambda: lease.id in leader.machine.leases.expiries, SECOND)
        cluster.paths.limit(next(name for name in world.followers if name != leader.node), 1_150_000)

        async def renew_behind_a_large_write():
            writing = asyncio.create_task(client.put("large", LARGE))
            await asyncio.sleep(0.2)
            left_ms = await lease.keep_alive()
            return writing.done(), left_ms

        has_waited, left_ms = world.do(renew_behind_a_large_write())
        assert not has_waited
        assert 5_000 < left_ms < 10_000


@pytest.mark.full
@pytest.mark.parametrize("delay_s", [0, 1, 2, 3.3])
@pytest.mark.parametrize("machine", [None, "c1"])
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_lease_is_kept_when_a_firewall_forgets_all_connections(running, engine, machine, delay_s):
    with running(engine=engine, packet_level=True) as world:
        lease = world.lease(10)
        world.call(world.followers[0], "keep_alive", lease.id, 0, 0, False)  # The tunnel is forgotten too.
        assert world.keeps(lease, delay_s)
        world.cluster.paths.forget(machine)

        assert world.keeps(lease, 14)


@pytest.mark.interpreted("counts requests by patching dispatch")
def test_idle_renewals_share_barriers_and_explicit_ones_do_not_wait(running, monkeypatch):
    with running(nodes=1) as world:
        barriers, request = [], ReadBarriers.request
        leases = [world.lease(6) for _ in range(40)]
        monkeypatch.setattr(ReadBarriers, "request", lambda self: (self._reads and barriers.append(1), request(self)))
        world.cluster.run_for(2 * SECOND)
        assert 40 == world.requests["keep_alive"]
        assert len(barriers) <= 10

        async def renew_in_a_loop():
            began_ms = world.client.timing.now_ms()
            for _ in range(10):
                await leases[0].keep_alive()
            return world.client.timing.now_ms() - began_ms

        assert world.do(renew_in_a_loop()) < IDLE_BARRIER_MS


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("fault", ["isolated", "paused"])
@pytest.mark.parametrize("engine", CONSENSUS)
@pytest.mark.interpreted("counts requests by patching dispatch")
def test_a_watch_sends_no_requests_until_its_node_fails(running, engine, fault):
    with running(engine=engine) as world:
        watch = world.do(world.client.watch("key").__aenter__())
        world.cluster.run_for(2 * SECOND)
        world.requests.clear()
        world.cluster.run_for(3 * SECOND)
        assert {} == world.requests

        [node] = [each.name for each in world.client._network.endpoints if each.connection is watch.connection]
        world.isolate(node) if fault == "isolated" else world.cluster.hosts[node].pause()
        revision = world.do(world.client.put("key", "")).revision
        assert revision == world.do(anext(watch)).revision


@pytest.mark.interpreted("counts requests by patching dispatch")
def test_a_watch_that_is_moved_while_it_starts_goes_on_elsewhere(running):
    """A watch without a start revision waits for a read barrier, during which its client can give the node up."""
    with running() as world:
        watch = world.client.watch("k")

        async def start_and_move():
            starting = asyncio.create_task(watch.__aenter__())
            await asyncio.sleep(0)
            world.client._watches._resume_elsewhere(watch.connection)
            await starting
            await world.client.put("k", "v")
            return (await anext(watch)).current.text

        assert "v" == world.do(start_and_move())
        assert 2 == world.requests["watch"]


def test_a_watch_returns_to_the_node_that_it_left_if_the_others_refuse_it(running, monkeypatch):
    with running() as world:
        watch, watches = world.do(world.client.watch("k").__aenter__()), world.client._watches
        left, begin = watch.connection, watches._begin

        async def refuse_elsewhere(watch, connection, *arguments):
            if connection is not left:
                raise NotLeader()
            return await begin(watch, connection, *arguments)

        async def move():
            watches._resume_elsewhere(left)
            await world.client.put("k", "v")
            return (await anext(watch)).current.text

        monkeypatch.setattr(watches, "_begin", refuse_elsewhere)
        assert "v" == world.do(move())
