"""Stalled disks, damaged files and files that are replaced under a running node, in virtual time."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from errno import EMFILE

import pytest

from quorate import QuorateError
from quorate.cluster.alarms import AlarmKind
from quorate.cluster.client import Client
from quorate.cluster.node.disk import scrubbing
from quorate.cluster.node.disk.scrubbing import Scrubber
from quorate.cluster.node.disk.stalls import StallDetector
from quorate.cluster.replica.driver import Driver
from quorate.cluster.replica.snapshotting import FILLER_COUNT
from quorate.cluster.storage.files import Files, read_file, replace_file
from quorate.cluster.storage.memory_files import MemoryFile
from quorate.cluster.storage.verification import STEP_BYTES, TailGuard
from quorate.protocols.fastpaxos.options import FastPaxosOptions
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_faults.faulty_files import FaultyFile
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.disk import SimulatedDisk
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import do, is_quiet
from tests.support.seeds import first_in_gate

RAFT_IN_THE_GATE = [pytest.param(engine, marks=() if engine == "raft" else pytest.mark.full) for engine in CONSENSUS]
SEGMENT = "/data/wal/segment-0000000001.wal"


@contextmanager
def serving(engine: str = "raft", nodes: int = 3) -> Iterator[tuple[SimulatedCluster, Client, Host]]:
    with quiet_cluster(1, RunSettings(engine=engine, nodes=nodes)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        do(cluster, client.put("key", "value"))
        assert cluster.run_until(lambda: is_quiet(cluster) and all(host.node.is_serving for host in cluster.hosts.values()), 30 * SECOND)
        yield cluster, client, cluster.hosts[cluster.leader()]
        assert [] == cluster.loop.problems
        assert "a service's background task failed" not in cluster.trace.events


def probes(host: Host) -> tuple[bool, bool, list[AlarmKind]]:
    return host.node.health()[0], host.node.ready()[0], [kind for kind, _ in host.node.alarms]


def follower(cluster: SimulatedCluster) -> Host:
    return next(host for host in cluster.hosts.values() if host.name != cluster.leader())


def compacted(cluster: SimulatedCluster, host: Host) -> str:
    """Makes the log of the default group start after a snapshot of the current state, and returns the snapshot's path."""
    replica = host.node.replica("default")
    snapshots, index = replica.snapshots, replica.applier.index
    for _ in range(4):
        host.process.spawn(snapshots.compact_to(index))
        if cluster.run_until(lambda: snapshots.store.marked_index >= index, SECOND // 4):
            return snapshots.store.path(host.node.opened.journal.group("default").marked)
    pytest.fail("the log was not compacted")


# Stalls.


def stall_an_idle_leader(engine: str) -> None:
    with serving(engine) as (cluster, client, host):
        host.disk.is_stalled = True

        def is_replaced() -> bool:
            return not any(replica.is_leader for replica in host.node.replicas) and all(map(cluster.leader, cluster.groups))

        assert cluster.run_until(is_replaced, 3 * SECOND), "still leads"
        assert (False, False, [AlarmKind.DISK_STALLED]) == probes(host)
        do(cluster, client.put("large", bytes(100_000)))
        assert is_replaced()
        assert host.node.opened.journal.counters.queue_bytes < 10_000

        host.disk.end_stall()
        assert cluster.run_until(lambda: probes(host) == (True, True, []) and cluster.has_converged(), 5 * SECOND)


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_stalled_leader_gives_up_all_groups_and_returns_with_its_disk(engine: str) -> None:
    stall_an_idle_leader(engine)


@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_a_stalled_leader_that_does_not_withdraw_keeps_leading(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Driver, "withdraw", lambda *_: None)
    with pytest.raises(AssertionError, match="still leads"):
        stall_an_idle_leader(engine)


@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_a_stalled_follower_receives_nothing_and_causes_no_election(engine: str) -> None:
    with serving(engine) as (cluster, client, leader):
        host = follower(cluster)
        host.disk.is_stalled = True
        do(cluster, client.put("key", "new"))
        assert cluster.run_until(lambda: not host.node.health()[0], 2 * SECOND)
        do(cluster, client.put("large", bytes(100_000)))
        cluster.run_for(SECOND)
        assert host.node.opened.journal.counters.queue_bytes < 10_000

        host.disk.end_stall()
        assert cluster.run_until(cluster.has_converged, 5 * SECOND)
        assert leader.name == cluster.leader()


@pytest.mark.full
@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
@pytest.mark.parametrize("roles", first_in_gate(["leader follower follower", "follower leader follower"]))
def test_a_stalled_node_stays_until_the_others_reach_each_other(engine: str, roles: str) -> None:
    with serving(engine) as (cluster, _, leader):
        followers = [host for host in cluster.hosts.values() if host is not leader]
        host, second, third = (leader if role == "leader" else followers.pop() for role in roles.split())
        ends = second.name, third.name
        cluster.cut([ends, ends[::-1]])
        cluster.run_for(8 * SECOND)
        host.disk.is_stalled = True
        assert not cluster.run_until(lambda: not host.node.health()[0], 3 * SECOND)
        assert [AlarmKind.DISK_STALLED] == probes(host)[2]

        cluster.restore()
        assert cluster.run_until(lambda: not host.node.health()[0] and cluster.leader() in (second.name, third.name), 20 * SECOND)


@pytest.mark.full
@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
@pytest.mark.parametrize("is_up", first_in_gate([True, False]))
def test_a_hung_leader_withdraws_if_a_follower_that_it_cannot_reach_is_up(engine: str, is_up: bool) -> None:
    with serving(engine) as (cluster, _, host):
        unreachable = follower(cluster)
        cluster.cut([(host.name, unreachable.name), (unreachable.name, host.name)])
        if not is_up:
            unreachable.crash(power_loss=True)
        cluster.run_for(8 * SECOND)
        host.disk.is_stalled = True
        assert is_up == cluster.run_until(lambda: not host.node.health()[0], 4 * SECOND)
        assert is_up == cluster.run_until(lambda: cluster.leader() not in (None, host.name), 3 * SECOND)


@pytest.mark.parametrize("priorities", [(1, 0, 0), (1, 1, 0)])
def test_a_stalled_node_stays_if_no_other_can_be_elected(priorities: tuple[int, ...]) -> None:
    with SimulatedCluster(1) as cluster:
        for host, priority in zip(cluster.hosts.values(), priorities, strict=True):
            host.config = host.config.model_copy(update={"priority": priority, "target_priority": 1})
        cluster.start()
        assert cluster.run_until(lambda: is_quiet(cluster), 30 * SECOND)
        host = cluster.hosts["n1"]
        host.disk.is_stalled = True
        assert any(priorities[1:]) == cluster.run_until(lambda: not host.node.health()[0], 3 * SECOND)


def slow_down_all_disks(engine: str) -> None:
    with serving(engine) as (cluster, _, leader):
        hosts = cluster.hosts.values()
        for host in hosts:
            host.disk.is_stalled = True
        assert not cluster.run_until(lambda: not all(all(probes(host)[:2]) for host in hosts), 2 * SECOND), "outage"
        assert all([AlarmKind.DISK_STALLED] == probes(host)[2] for host in hosts)
        for host in hosts:
            host.disk.end_stall()
        assert not cluster.run_until(lambda: cluster.leader() != leader.name, SECOND), "outage"


@pytest.mark.full
@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_disks_that_are_all_slow_cause_an_outage_only_if_peers_do_not_report(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    slow_down_all_disks(engine)
    monkeypatch.setattr(StallDetector, "_on_report", lambda *_: None)
    with pytest.raises(AssertionError, match="outage"):
        slow_down_all_disks(engine)


def test_a_sole_voter_reports_a_stall_and_keeps_leading() -> None:
    with serving(nodes=1) as (cluster, client, host):
        host.disk.is_stalled = True
        with pytest.raises(QuorateError):
            do(cluster, client.put("key", "new"))
        assert cluster.run_until(lambda: probes(host) == (True, False, [AlarmKind.DISK_STALLED]), SECOND)
        assert "n1" == cluster.leader()

        host.disk.end_stall()
        assert cluster.run_until(lambda: probes(host) == (True, True, []), SECOND)


def test_the_event_loop_does_not_touch_a_stalled_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(nodes=1) as (cluster, _, host):
        host.disk.is_stalled = True
        touched = []
        for name in ("open", "create", "exists", "stamp", "step"):
            monkeypatch.setattr(SimulatedDisk, name, lambda *arguments: touched.append(arguments))
        monkeypatch.setattr("os.statvfs", touched.append)
        before, host.free_bytes = host.free_bytes, 0
        host.process.spawn(host.node.replica("default").snapshots.take())
        cluster.run_for(2 * SECOND)
        list(host.node.samples())

        assert (before, []) == (host.node.status()["disk_free_bytes"], touched)
        monkeypatch.undo()


# Damaged files.


def send_a_damaged_snapshot(engine: str) -> None:
    with serving(engine) as (cluster, client, leader):
        late = follower(cluster)
        late.crash(power_loss=False)
        for _ in range(3):
            do(cluster, client.put("key", "new"))
        leader.disk.flip(compacted(cluster, leader), 20)
        late.start()

        assert cluster.run_until(cluster.has_converged, 5 * SECOND), "never catches up"
        assert [AlarmKind.FILE_DAMAGED] == probes(leader)[2]
        assert "received snapshot is unusable" not in cluster.trace.events


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_snapshot_that_turns_out_damaged_while_it_is_sent_is_replaced(engine: str) -> None:
    send_a_damaged_snapshot(engine)


@pytest.mark.full
@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_without_the_repair_a_damaged_snapshot_keeps_a_follower_behind(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Scrubber, "_on_damaged", lambda *_: None)
    with pytest.raises(AssertionError, match="never catches up"):
        send_a_damaged_snapshot(engine)


def test_a_repair_proposes_enough_commands_for_fast_paxos_to_compact() -> None:
    assert FastPaxosOptions().fast_window <= FILLER_COUNT


def repairs_and_restarts(cluster: SimulatedCluster, client: Client, host: Host, count: int, within_s: int) -> None:
    assert cluster.run_until(lambda: cluster.trace.events.get("damaged file replaced") == count, within_s * SECOND), list(host.node.alarms)
    assert (True, True, [AlarmKind.FILE_DAMAGED] * count) == probes(host)
    host.crash(power_loss=True)
    host.start()
    assert cluster.run_until(cluster.has_converged, 5 * SECOND), host.failure
    assert b"value" == do(cluster, client.get("key")).value
    assert [] == probes(host)[2]


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.full)])
@pytest.mark.parametrize("engine", RAFT_IN_THE_GATE)
def test_flipped_bits_are_found_and_repaired_in_the_background(engine: str, nodes: int) -> None:
    with serving(engine, nodes) as (cluster, client, leader):
        host = follower(cluster) if nodes > 1 else leader
        for path in (compacted(cluster, host), SEGMENT, "/data/identity.json"):
            host.disk.flip(path, 100)

        repairs_and_restarts(cluster, client, host, 3, 30)


def test_deleted_and_outdated_files_are_repaired_without_waiting_for_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubbing, "REST_S_MIN", 3_600)
    with serving(nodes=1) as (cluster, client, host):
        for _ in range(2):
            do(cluster, client.put("large", bytes(400_000)))
        do(cluster, client.put("large", bytes(248_000)))
        files, snapshot = host.disk.durable, compacted(cluster, host)
        outdated = read_file(files, "/data/state.json")
        host.node.opened.directory.next_incarnation()
        replace_file(files, "/data/state.json", outdated)
        files.remove(snapshot)
        files.remove(SEGMENT)

        repairs_and_restarts(cluster, client, host, 3, 5)


def test_the_alarm_ends_some_time_after_the_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubbing, "ALARM_KEPT_S", 1)
    with serving(nodes=1) as (cluster, _, host):
        host.disk.durable.remove("/data/groups.json")

        assert cluster.run_until(lambda: probes(host)[2], 2 * SECOND)
        assert cluster.run_until(lambda: not probes(host)[2], 2 * SECOND)


def test_files_are_read_at_a_bounded_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubbing, "REST_S_MIN", 2)
    monkeypatch.setattr(scrubbing, "BYTES_PER_S", STEP_BYTES)
    with serving(nodes=1) as (cluster, client, host):
        do(cluster, client.put("large", bytes(STEP_BYTES)))
        path, times = compacted(cluster, host), []

        def read(file: FaultyFile, offset: int, size: int) -> bytes:
            times.extend([cluster.loop.now_ns] * (file.path == path))
            return file.read(offset, size)

        monkeypatch.setattr(FaultyFile, "read_uncached", read)
        assert cluster.run_until(lambda: len(times) >= 2, 10 * SECOND)
        assert (SECOND, []) == (times[1] - times[0], probes(host)[2])


def test_a_shortage_of_descriptors_is_not_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str) -> MemoryFile:
        raise OSError(EMFILE, "Too many open files", path)

    monkeypatch.setattr(scrubbing, "REST_S_MIN", 1)
    with serving(nodes=1) as (cluster, _, host):
        monkeypatch.setattr(host.disk.durable, "open", refuse)

        assert not cluster.run_until(lambda: probes(host) != (True, True, []), 2 * SECOND)


# The segment that is being written.

DISPLACEMENTS: dict[str, Callable[[Files, bytes], None]] = {
    "deleted": lambda files, _: files.remove(SEGMENT),
    "copied": lambda files, _: replace_file(files, SEGMENT, read_file(files, SEGMENT)),
    "truncated": lambda files, _: files.open(SEGMENT).truncate(100),
    "overwritten": lambda files, older: files.open(SEGMENT).write((older,), 0),
}


@contextmanager
def displaced(how: str) -> Iterator[tuple[SimulatedCluster, Client, Host]]:
    with serving(nodes=1) as (cluster, client, host):
        older = read_file(host.disk.durable, SEGMENT)
        do(cluster, client.put("key", "new"))
        DISPLACEMENTS[how](host.disk.durable, older)
        yield cluster, client, host


@pytest.mark.parametrize("how", DISPLACEMENTS)
def test_no_write_to_a_displaced_segment_is_acknowledged(how: str) -> None:
    with displaced(how) as (cluster, client, host):
        with pytest.raises(QuorateError):
            do(cluster, client.put("key", "lost"))

        assert (False, False, [AlarmKind.FILE_DAMAGED]) == probes(host)


def test_an_idle_node_notices_a_displaced_segment_and_repairs_nothing() -> None:
    with displaced("deleted") as (cluster, _, host):
        host.disk.durable.remove("/data/identity.json")
        cluster.run_for(3 * SECOND)

        assert (False, False, [AlarmKind.FILE_DAMAGED]) == probes(host)
        assert not host.disk.exists("/data/identity.json")


def test_without_the_check_a_write_to_a_deleted_segment_is_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TailGuard, "check", lambda _: None)
    with displaced("deleted") as (cluster, client, _):
        assert do(cluster, client.put("key", "lost")).revision
