"""Followers catch up over distant and slow links, on whole clusters in virtual time."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, pairwise

import pytest

from quorate.cluster.config.settings import LogConfig, StoreConfig, TimingConfig
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshot_transfers import CHUNK_BYTES
from quorate.cluster.replica.turns import TurnScheduler
from quorate.protocols.core import Message
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do

MIB = 1 << 20
every_engine = pytest.mark.parametrize("engine", [pytest.param(name, marks=() if name == "raft" else pytest.mark.full) for name in ENGINES])


def has_converged(cluster: SimulatedCluster) -> bool:
    """Ignores the groups of services, which log shipping does not have."""
    groups = ([each.applier.index for each in cluster.replicas(group)] for group in ("default", *cluster.settings.group_names))
    return all(len(indexes) == 3 and 0 < min(indexes) == max(indexes) for indexes in groups)


class Absence:
    """A cluster in which one follower is down."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.leader = cluster.hosts[cluster.leader()].node
        self.host = next(host for host in cluster.hosts.values() if host.node is not self.leader)
        self.host.crash(power_loss=False)
        self.client, self.process = cluster.client("c1")

    def write(self, mib: int, group: str = "default") -> None:
        for number in range(4 * mib):
            do(self.cluster, self.client.group(group).put(f"k{number}", bytes(MIB // 4)))

    def snapshot(self) -> int:
        return do(self.cluster, self.client.snapshot()).size

    def come_back(self, delay_ms: int = 1, bytes_per_s: int = 0) -> None:
        links = [pair for pair in self.cluster.links() if self.host.name in pair]
        self.cluster.set(links, Rule(delay_ns=delay_ms * MILLISECOND, bytes_per_s=bytes_per_s, stream=True))
        self.host.start()

    def catch_up(self) -> None:
        index = self.leader.groups["default"].applier.index
        assert self.cluster.run_until(lambda: 3 == sum(each.applier.index >= index for each in self.cluster.replicas()), LIMIT)


@contextmanager
def absence(quota_mib: int = 0, **settings) -> Iterator[Absence]:
    with SimulatedCluster(1, RunSettings(timing=TimingConfig(), timeout_ms=5_000, **settings)) as cluster:
        for host in cluster.hosts.values():
            log = LogConfig(segment_mib=1, snapshot_mib=64, keep_mib=0)
            host.config = host.config.model_copy(update={"log": log, "store": StoreConfig(quota_mib=quota_mib)})
        cluster.start()
        assert cluster.run_until(lambda: has_converged(cluster), LIMIT)
        yield Absence(cluster)


@pytest.fixture(autouse=True)
def large_socket_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike the simulator, a real kernel enlarges the buffers of a connection with a long round trip."""
    for name in ("SEND_BUFFER_BYTES", "RECEIVE_BUFFER_BYTES"):
        monkeypatch.setattr(f"quorate.testkit.node_simulator.connection.{name}", 8 * MIB)


@pytest.fixture
def arrivals(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str, float]]:
    """The receiver, type and arrival time of each message of the default group."""
    found, receive = [], Replica.receive

    def record(replica: Replica, sender: str, message: Message) -> None:
        if replica.group == "default":
            found.append((replica.node, type(message).__name__, asyncio.get_running_loop().time()))
        receive(replica, sender, message)

    monkeypatch.setattr(Replica, "receive", record)
    return found


@pytest.mark.full
def test_a_distant_follower_receives_several_chunks_in_each_round_trip(arrivals: list) -> None:
    with absence() as away:
        away.write(4)
        size = away.snapshot()
        away.come_back(delay_ms=75)
        away.catch_up()
    times_s = [time_s for _, kind, time_s in arrivals if kind == "Chunk"]

    assert -(-size // CHUNK_BYTES) == len(times_s)
    assert (times_s[-1] - times_s[0]) / 0.15 < len(times_s) / 4


@pytest.mark.full
def test_a_distant_replica_is_rebuilt_with_several_chunks_in_each_round_trip() -> None:
    with absence() as away:
        away.write(6)
        away.come_back(delay_ms=75)
        away.catch_up()
        node, began_ns = away.host.node, away.cluster.loop.now_ns
        task = away.host.process.spawn(node.opened.hosting.quarantines["default"]._download(node.opened.checks.calls, away.leader.name))
        assert away.cluster.run_until(task.done, LIMIT)

        assert (away.cluster.loop.now_ns - began_ns) / (150 * MILLISECOND) < task.result().size / CHUNK_BYTES / 3


@pytest.mark.full
def test_heartbeats_pass_between_the_chunks_on_a_slow_link(arrivals: list) -> None:
    with absence() as away:
        away.write(2)
        size = away.snapshot()
        away.come_back(bytes_per_s=MIB // 2 + MIB // 8)
        away.catch_up()
    kinds = [kind for node, kind, _ in arrivals if node == away.host.name and kind in ("Chunk", "Heartbeat")]
    queued = Counter()
    for _, kind, _ in arrivals:
        queued[kind] += 1
        assert queued["Pull"] - queued["Chunk"] <= 3

    assert -(-size // CHUNK_BYTES) == kinds.count("Chunk")
    assert ("Chunk", "Chunk") not in pairwise(kinds[: -kinds[::-1].index("Chunk") - 1])


@every_engine
def test_a_follower_needs_one_snapshot_although_the_leader_takes_newer_ones(engine: str) -> None:
    async def keep_writing() -> None:
        for number in count():
            await away.client.put("counter", str(number))
            await asyncio.sleep(0.005 if engine == "fastpaxos" else 0.05)  # Fast Paxos compacts 256 entries after a snapshot.

    async def keep_taking_snapshots() -> None:
        while True:
            replica.snapshots.take_soon()
            await asyncio.sleep(0.3)

    with absence(engine=engine) as away:
        cluster, replica = away.cluster, away.leader.groups["default"]
        away.write(1)
        away.process.spawn(keep_writing())
        cluster.hosts[replica.node].process.spawn(keep_taking_snapshots())
        assert cluster.run_until(lambda: replica.core.status.first > 5, LIMIT)
        away.come_back(delay_ms=75, bytes_per_s=2 * MIB)
        away.catch_up()
        away.catch_up()
        index = replica.applier.index

        assert cluster.run_until(lambda: replica.core.status.first > index, LIMIT), "compaction resumes"
        assert 1 == cluster.trace.events["snapshot restored"]


@pytest.mark.full
def test_the_log_that_is_kept_for_a_follower_neither_exceeds_the_quota_nor_stops_writes() -> None:
    with absence(quota_mib=32) as away:
        away.write(4)
        away.snapshot()
        away.come_back(bytes_per_s=MIB // 2)
        assert away.cluster.run_until(lambda: "snapshot transfer" in away.cluster.trace.events, LIMIT)
        for _ in range(10):
            away.write(4)
            assert sum(len(entry.data) for entry in away.leader.groups["default"].core.state.log.entries) <= 32 * MIB

        assert "log no longer kept for a follower" in away.cluster.trace.events


@pytest.mark.full
@every_engine
def test_a_turn_encodes_only_a_part_of_the_logs_that_a_follower_has_missed(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, turn = [], TurnScheduler._turn

    def measured(scheduler: TurnScheduler) -> None:
        before = scheduler.encoded_bytes()
        turn(scheduler)
        sizes.append(scheduler.encoded_bytes() - before)

    with absence(engine=engine, groups=6) as away:
        away.write(5)
        for group in away.cluster.settings.group_names:
            away.write(1, group)
        monkeypatch.setattr(TurnScheduler, "_turn", measured)
        monkeypatch.setattr("quorate.cluster.replica.turns.TURN_BYTES_MAX", MIB // 2)
        away.come_back()
        assert away.cluster.run_until(lambda: has_converged(away.cluster), LIMIT)

    assert 0 < max(sizes) <= (2 * MIB if engine == "zab" else 1.3 * MIB), "ZAB also retransmits"
