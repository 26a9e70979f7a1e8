"""A diverged replica is found, taken out of service and rebuilt, and a healthy one never is: whole nodes in virtual time."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import pytest

from quorate import Client, Consistency
from quorate.cluster.alarms import AlarmKind
from quorate.cluster.client.replicas import ReplicaReport, check_replicas, rebuild_replica
from quorate.cluster.config.settings import AccessConfig, ReplicasConfig
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.node.divergence import checks
from quorate.cluster.node.divergence.comparison import Comparison
from quorate.cluster.node.divergence.quarantine import Quarantine
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshot_transfers import Chunk, Offer
from quorate.cluster.replica.state_hash import hash_in_steps
from quorate.cluster.security.access.accounts import User
from quorate.errors import ChangeRefused, Unavailable
from quorate.steps import run_at_once
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_faults.corrupt_state import corrupt_state
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.run import run
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet, unfinished_cluster
from tests.deterministic.cluster.safeguards.certificates import use_certificates

RAFT_IN_THE_GATE = [pytest.param(engine, marks=() if engine == "raft" else pytest.mark.full) for engine in CONSENSUS]


class World:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.client: Client = self.do(cluster.client("c1")[0].start())
        self.do(self.client.put("key", "value"))
        self.until(cluster.has_converged)
        self.leader = cluster.leader()
        self.follower, self.other = (name for name in cluster.hosts if name != self.leader)

    def do(self, work):
        return do(self.cluster, work)

    def until(self, condition) -> None:
        assert self.cluster.run_until(condition, LIMIT)

    def node(self, name: str):
        return self.cluster.hosts[name].node

    def replica(self, name: str, group: str = "default") -> Replica:
        return self.node(name).groups[group]

    def corrupt(self, name: str) -> None:
        corrupt_state(self.replica(name), b"key")

    def check(self, group: str = "default") -> ReplicaReport:
        return self.do(check_replicas(self.client, group))

    def rebuild(self, name: str, group: str = "default", source: str | None = None) -> None:
        self.do(rebuild_replica(self.client, group, name, source=source))

    def restart(self, name: str) -> None:
        self.cluster.hosts[name].crash(power_loss=False)
        self.cluster.hosts[name].start()
        self.until(lambda: self.node(name) and self.node(name).groups)
        self.cluster.run_for(SECOND // 5)

    def served(self, name: str, key: bytes = b"key") -> bytes | None:
        """Returns the value that a node serves from its own state, or None if it refuses because it has diverged."""
        try:
            reply = self.do(
                self.client.ask(name, "query", "default", int(Consistency.LOCAL), commands.encode(commands.range(key, key + b"!")))
            )
        except Unavailable as error:
            assert error.message.endswith(f"run `quorate replicas rebuild {name}`")
            return None
        return decoding.decode_range(reply).items[0].value

    def alarmed(self) -> set[str]:
        return {name for name, host in self.cluster.hosts.items() if host.node and host.node.alarms.count(AlarmKind.REPLICA_DIVERGED)}

    def stopped(self) -> set[str]:
        return {replica.node for group in self.cluster.groups for replica in self.cluster.replicas(group) if replica.failure}


@contextmanager
def running(engine: str = "raft", interval_s: int = 0, **config: object) -> Iterator[World]:
    with SimulatedCluster(1, RunSettings(engine=engine, timeout_ms=50_000)) as cluster:
        for host in cluster.hosts.values():
            host.config = host.config.model_copy(update={"replicas": ReplicasConfig(check_interval_s=interval_s), **config})
        cluster.start()
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        yield World(cluster)
        assert [] == cluster.loop.problems


@pytest.fixture
def world() -> Iterator[World]:
    with running() as made:
        yield made


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.full)])
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_corrupted_replica_stays_out_of_service_until_it_is_rebuilt(engine: str, role: str) -> None:
    with running(engine, interval_s=1) as world:
        victim = getattr(world, role)
        world.corrupt(victim)
        world.do(world.client.snapshot(victim))

        world.cluster.run_for(3 * SECOND // 2)
        assert (None, {victim}, {victim}) == (world.served(victim), world.alarmed(), world.stopped())
        world.do(world.client.put("later", "write"))
        world.restart(victim)
        assert (None, {victim}) == (world.served(victim), world.alarmed())
        assert (True, False) == (world.node(victim).health()[0], world.node(victim).ready()[0])

        world.rebuild(victim)
        assert (b"value", set()) == (world.served(victim), world.alarmed())
        world.restart(victim)
        assert (b"value", b"write", "equal") == (world.served(victim), world.served(victim, b"later"), world.check().result)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_ablation_without_the_comparison_a_corrupted_value_is_served(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Comparison, "minority", [])
    with running(engine) as world:
        world.corrupt(world.leader)
        world.check()

        assert world.served(world.leader).startswith(b"corrupted")


@pytest.mark.full
def test_ablation_without_the_marker_a_restart_serves_the_corrupted_value(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quarantine, "_write_marker", lambda self: asyncio.sleep(0))
    world.corrupt(world.follower)
    world.do(world.client.snapshot(world.follower))
    world.check()
    world.restart(world.follower)

    assert world.served(world.follower).startswith(b"corrupted")


@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_run_with_corruptions_passes_only_if_the_hash_covers_the_state(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = RunSettings(engine=engine, faults_ns=2 * SECOND, fault_ns=300 * MILLISECOND, weights={"corrupt-state": 1})
    result = run(1, settings)
    assert ("", True) == (result.violation, result.events["replica rebuilt"] > 0)

    monkeypatch.setattr(checks, "hash_in_steps", lambda parts: hash_in_steps(()))
    assert "states differ" in run(1, settings).violation


@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_a_rebuild_keeps_an_acknowledged_write_that_its_source_lacks(engine: str) -> None:
    with running(engine) as world:
        leader, keeper, source = world.leader, world.follower, world.other
        world.cluster.cut([(leader, source)])
        world.replica(keeper).applier.suspend("the replica acknowledges entries before it applies them")
        world.do(world.client.put("acknowledged", "write"))
        world.cluster.hosts[leader].crash(power_loss=False)

        world.rebuild(keeper, source=source)
        world.until(lambda: world.replica(source).applier.index >= world.replica(keeper).applier.index)

        assert [b"write", b"write"] == [world.served(name, b"acknowledged") for name in (keeper, source)]


@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_replicas_are_equal_under_load_and_after_a_restart_from_a_snapshot(engine: str) -> None:
    async def check_while_writing(client: Client) -> set[str]:
        async def write(key: str) -> None:
            while True:
                await client.put(key, "value")

        writers = [asyncio.create_task(write(key)) for key in "abc"]
        results = {(await check_replicas(client, "default")).result for _ in range(3)}
        for writer in writers:
            writer.cancel()
        return results

    with running(engine) as world:
        world.do(world.client.snapshot(world.follower))
        world.restart(world.follower)
        world.until(world.cluster.has_converged)

        assert {"equal"} == world.do(check_while_writing(world.client))


def test_checking_an_idle_group_writes_nothing(world: World) -> None:
    before = [replica.core.status.last for replica in world.cluster.replicas("_topics")]

    assert "equal" == world.check("_topics").result
    assert before == [replica.core.status.last for replica in world.cluster.replicas("_topics")]


@pytest.mark.parametrize(
    ("group", "corrupt"),
    [
        ("default", lambda machine: setattr(next(iter(machine)), "ttl_ms", 77_777)),
        ("default", lambda machine: [shard.pop(b"key", None) for shard in machine.inner.store.records.shards]),
        ("_transactions", lambda machine: machine.inner.locks.take("gid", "branch", [b"row"])),
        ("_topics", lambda machine: machine.inner.ids.update({("topic", "id"): 1})),
    ],
    ids=["session", "unreadable", "coordinator", "topics"],
)
@pytest.mark.full
def test_every_kind_of_state_is_compared_and_rebuilt(world: World, group: str, corrupt) -> None:
    corrupt(world.replica(world.follower, group).applier.machine)

    assert ([world.follower], {world.follower}) == (world.check(group).diverged, world.stopped())
    world.rebuild(world.follower, group)
    assert "equal" == world.check(group).result


def test_a_node_does_not_trust_diverged_users_until_they_are_rebuilt(monkeypatch: pytest.MonkeyPatch) -> None:
    use_certificates(monkeypatch, {name: f"quorate:node:{name}" for name in ("n1", "n2", "n3")} | {"c1": "quorate:user:admin"})
    with running(access=AccessConfig(mode="required", administrators=("admin",))) as world:
        world.until(lambda: all(world.node(name).access.knows_users for name in world.cluster.hosts))
        access = world.node(world.follower).access
        world.replica(world.follower, "_access").machine.users["ghost"] = User(())
        assert access.principal("ghost") is not None

        world.check("_access")
        with pytest.raises(Unavailable):
            access.principal("ghost")

        world.rebuild(world.follower, "_access")
        world.until(lambda: access.knows_users)
        assert access.principal("ghost") is None


@pytest.mark.full
def test_a_replica_is_rebuilt_from_a_large_state_after_the_others_have_compacted_their_logs(world: World) -> None:
    world.corrupt(world.follower)
    world.check()
    for key in "abc":
        world.do(world.client.put(key, bytes(400_000)))
    world.rebuild(world.follower)

    assert "equal" == world.check().result


def test_a_differently_worded_stored_result_is_not_a_divergence(world: World) -> None:
    [session] = world.replica(world.follower).applier.machine
    session.results[max(session.results)] = b"an error as another version of Python words it"

    assert "equal" == world.check().result


def test_one_wrong_hash_stops_nothing(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = count()
    monkeypatch.setattr(checks, "hash_in_steps", lambda parts: hash_in_steps(parts if next(numbers) else ()))

    assert ("equal", set()) == (world.check().result, world.alarmed())


@pytest.mark.parametrize("reason", ["does not declare", "hashes its state as"])
def test_states_that_cannot_be_compared_raise_no_alarm(world: World, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world.corrupt(world.follower)
    if reason == "does not declare":
        monkeypatch.delattr(KeyValueMachine, "state_hash_version")
    else:
        world.replica(world.follower).machine.state_hash_version += 1
    report = world.check()

    assert ("incomplete", set(), set()) == (report.result, world.alarmed(), world.stopped())
    assert reason in report.problems[world.follower]


def test_no_replica_is_stopped_before_an_upgrade_is_finished() -> None:
    with unfinished_cluster(RunSettings(), 3) as cluster:
        world = World(cluster)
        world.corrupt(world.follower)

        assert ([world.follower], set(cluster.hosts), set()) == (world.check().diverged, world.alarmed(), world.stopped())


def test_without_a_majority_there_is_only_an_alarm_and_the_operator_chooses_the_source(world: World) -> None:
    world.cluster.hosts[world.other].crash(power_loss=False)
    world.corrupt(world.leader)

    assert ("diverged", {world.leader, world.follower}, set()) == (world.check().result, world.alarmed(), world.stopped())
    with pytest.raises(ChangeRefused, match="--from"):
        world.rebuild(world.leader)
    with pytest.raises(Unavailable, match="not connected"):
        world.rebuild(world.leader, source=world.other)
    assert set() == world.stopped()

    world.rebuild(world.leader, source=world.follower)
    assert ("incomplete", set(), b"value") == (world.check().result, world.alarmed(), world.served(world.leader))


def test_a_diverged_state_reaches_no_snapshot_backup_or_peer(world: World) -> None:
    victim = world.follower
    world.corrupt(victim)
    world.do(world.client.snapshot(victim))
    suspect = world.replica(victim).snapshots.newest
    world.do(world.client.ask(victim, "backup", "default"))
    world.check()

    for request in ("backup_piece",), ("backup", "default"), ("snapshot", "default"):
        with pytest.raises(Unavailable, match="diverged"):
            world.do(world.client.ask(victim, *request))
    with pytest.raises(Unavailable, match="diverged"):
        world.rebuild(world.other, source=victim)

    world.rebuild(victim)
    quarantine, clean = world.node(victim).opened.hosting.quarantines["default"], world.replica(victim).snapshots.newest
    messages = [message for each in (suspect, clean) for message in (Offer(each), Chunk(each.id, 0, b""))]
    assert [False, False, True, True] == [quarantine._transport.allows(world.other, message) for message in messages]
    assert suspect not in quarantine.store.list()


@pytest.mark.full
def test_a_replica_that_crashes_during_its_rebuild_stays_out_of_service(world: World) -> None:
    victim = world.follower
    world.corrupt(victim)
    world.do(world.client.snapshot(victim))
    world.check()
    world.cluster.hosts[victim].process.spawn(world.node(victim).opened.checks.rebuild("default", world.leader))
    world.until(lambda: not world.replica(victim).failure)
    world.restart(victim)

    assert world.served(victim) is None
    world.rebuild(victim)
    assert b"value" == world.served(victim)


@pytest.mark.parametrize(("voters", "hashes", "minority"), [("abc", "112", "c"), ("abc", "1222", "a"), ("ab", "122", ""), ("a", "12", "")])
def test_only_a_majority_of_several_voters_outvotes_a_replica(voters: str, hashes: str, minority: str) -> None:
    assert list(minority) == Comparison(1, set(voters), dict(zip("abcd", hashes))).minority


def test_hashing_yields_after_each_part_and_ignores_how_the_bytes_are_divided() -> None:
    parts = iter([b"a", b"b", b"c"])
    hashing = hash_in_steps(parts)
    next(hashing)

    assert b"b" == next(parts)
    assert run_at_once(hash_in_steps([b"ac"])) == run_at_once(hashing)
