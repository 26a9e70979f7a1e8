"""A node whose log was shortened, whose disk was rolled back or whose machine was cloned does not make the cluster lose a write."""

import asyncio
from contextlib import contextmanager, suppress
from copy import deepcopy

import pytest

from quorate.cli.cluster.every_group import replace_everywhere
from quorate.cluster.alarms import AlarmKind
from quorate.cluster.node.repair import MemberRepair
from quorate.cluster.node.suspension import BLOCKED
from quorate.cluster.peers import clone_detection
from quorate.cluster.peers.inbound import PeerInbound
from quorate.cluster.storage import directory, recovery
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.errors import QuorateError
from quorate.protocols.core import AddLearner
from quorate.testkit.engine_simulator.faults.shapes import isolate
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.lost_writes import clone, shorten_log
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet, listen_at, removed, restart

PAYMENT_COUNT = 3
SAVED_NS = SECOND // 2
"""The time after which every node has saved its high-water marks."""


@contextmanager
def running(**settings):
    with quiet_cluster(1, RunSettings(**settings)) as cluster:
        cluster.client("c1")
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        cluster.run_for(SAVED_NS)
        yield cluster


def pay(cluster):
    for number in range(PAYMENT_COUNT):
        do(cluster, cluster.clients["c1"].put(f"payment/{number}", "1", timeout=20))


def payments(cluster):
    return len(do(cluster, cluster.clients["c1"].range(prefix="payment/", timeout=20)).items)


def try_to_write(cluster):
    with suppress(QuorateError):
        do(cluster, cluster.clients["c1"].put("later", "1", timeout=2))


def alarms(host):
    return dict(iter(host.node.alarms))


def storage(host):
    return host.node.opened.directory.storage


def is_whole(cluster):
    """Returns True if every node is ready and votes in every group."""
    if not all(host.node is not None and host.node.is_serving for host in cluster.hosts.values()):
        return False
    voters = {replica.core.configuration.voters for group in cluster.groups for replica in cluster.replicas(group)}
    return {frozenset(cluster.hosts)} == voters and not any(host.disk.exists("/data/damaged") for host in cluster.hosts.values())


def cut_power(*hosts):
    for host in hosts:
        host.crash(power_loss=True)


def damage(cluster, host):
    position = host.node.opened.journal.position
    pay(cluster)
    cut_power(host)
    shorten_log(host, position)


# In each scenario, only n1 and n2 have the payments. The other n2 and n3 then have time to elect a leader before n1 returns.


def shortened(cluster, keeps_size=False):
    n1, n2, n3 = cluster.hosts.values()
    cut_power(n3)
    try_to_write(cluster)
    cluster.run_for(SAVED_NS)
    position, marks = n2.node.opened.journal.position, n2.disk.open("/data/high-water").read(0, 1 << 20)
    pay(cluster)
    cluster.run_for(SAVED_NS)
    cut_power(n1, n2)
    shorten_log(n2, position, keeps_size=keeps_size)
    if not keeps_size:
        n2.disk.durable.open("/data/high-water").write([marks], 0)  # The power failed before the marks were saved.
    n2.start()


def zeroed(cluster):
    shortened(cluster, keeps_size=True)


def rolled_back(cluster, is_witnessed=True):
    n1, n2, n3 = cluster.hosts.values()
    image = n2.disk.image()
    if is_witnessed:
        try_to_write(cluster)
        cluster.run_for(SAVED_NS)
    cut_power(n3)
    pay(cluster)
    cluster.run_for(SAVED_NS)
    cut_power(n1, n2)
    n2.disk.restore(image)
    n2.start()


def cloned(cluster):
    n1, n2, n3 = cluster.hosts.values()
    cut_power(n3)
    try_to_write(cluster)
    cluster.run_for(SAVED_NS)
    copy = clone(cluster, n2, n2.disk.image())
    copy.start()
    cluster.run_for(SAVED_NS)
    spare, active = (n2, copy) if copy.is_up else (copy, n2)
    cut_power(spare)
    pay(cluster)
    cut_power(n1, active)
    spare.start()


SAFEGUARDS = {
    shortened: (recovery, "_is_cut_off", lambda *_, **__: False),
    zeroed: (directory, "includes", lambda *_: True),
    rolled_back: (clone_detection, "includes", lambda *_: True),
    cloned: (PeerInbound, "is_rival_of", lambda *_: False),
}
STORIES = [
    pytest.param(story, engine, marks=() if engine in ("raft", CONSENSUS[1 + number]) else pytest.mark.full)
    for number, story in enumerate(SAFEGUARDS)
    for engine in CONSENSUS
]


def return_last(cluster):
    cluster.hosts["n3"].start()
    try_to_write(cluster)
    cluster.heal()


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("story", "engine"), STORIES)
def test_no_write_is_lost_and_the_cluster_recovers_without_an_operator(story, engine):
    with running(engine=engine) as cluster:
        story(cluster)
        return_last(cluster)

        assert PAYMENT_COUNT == payments(cluster)
        assert cluster.run_until(lambda: is_whole(cluster) and cluster.has_converged() and not alarms(cluster.hosts["n2"]), LIMIT)
        assert 1 == len(set(cluster.states().values()))
        assert not cluster.loop.problems


@pytest.mark.full
@pytest.mark.parametrize(("story", "engine"), STORIES)
@pytest.mark.interpreted("patches PeerInbound.is_rival_of, among others")
def test_writes_are_lost_without_the_safeguard(story, engine, monkeypatch):
    monkeypatch.setattr(*SAFEGUARDS[story])
    with running(engine=engine) as cluster:
        story(cluster)
        cluster.hosts["n3"].start()

        assert 0 == payments(cluster)


def test_a_node_keeps_its_old_files_and_its_alarm_until_it_is_rebuilt():
    with running() as cluster:
        n2 = cluster.hosts["n2"]
        shortened(cluster)
        cluster.run_for(SAVED_NS)
        restart(cluster, but="n1")
        cluster.run_for(2 * SECOND)

        assert "the file was shortened" in alarms(n2)[AlarmKind.LOG_INCOMPLETE]
        assert n2.disk.list("/data/wal") and not n2.disk.exists("/data/damaged")
        assert (None, False) == (cluster.leader(), n2.node.is_serving)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("restarts", [False, True])
def test_a_rollback_that_is_noticed_after_the_node_has_voted_leaves_an_alarm(restarts):
    with running() as cluster:
        n1, n2, n3 = cluster.hosts.values()
        rolled_back(cluster, is_witnessed=False)
        n3.start()
        assert cluster.run_until(lambda: n2.node is not None and n2.node.is_serving, LIMIT)
        restart(cluster) if restarts else n1.start()
        cluster.run_for(SAVED_NS)

        assert cluster.run_until(lambda: "has been rebuilt" in alarms(n2).get(AlarmKind.LOG_INCOMPLETE, ""), LIMIT)
        assert "may have lost acknowledged writes" in alarms(n2)[AlarmKind.LOG_INCOMPLETE]


def test_the_leader_notices_that_a_disk_has_dropped_its_very_last_write():
    with running() as cluster:
        follower = next(host for host in cluster.hosts.values() if host.name != cluster.leader())
        pay(cluster)
        before, image = storage(follower), follower.disk.image()
        try_to_write(cluster)
        cut_power(follower)
        follower.disk.restore(image)
        follower.start()

        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)
        assert before != storage(follower)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_clone_exits_permanently_and_the_original_stays(is_damaged):
    with running() as cluster:
        n1, n2, n3 = cluster.hosts.values()
        before, copy = storage(n2), clone(cluster, n2, n2.disk.image())
        if is_damaged:
            shorten_log(copy, n2.node.opened.journal.position._replace(offset=100))
        copy.start()
        cluster.run_for(SECOND)
        assert "another process with the identity of n2" in copy.failure
        assert "n99:7000" in (alarms(n1) | alarms(n3))[AlarmKind.NODE_CLONED]
        assert (True, before) == (is_whole(cluster), storage(n2))

        cut_power(n2)
        copy.start()
        cluster.run_for(SAVED_NS)
        assert not copy.is_up


def test_the_alarm_about_a_clone_expires(monkeypatch):
    monkeypatch.setattr(clone_detection, "CLONE_ALARM_S", 3.0)
    with running() as cluster:
        n1, n2, n3 = cluster.hosts.values()
        clone(cluster, n2, n2.disk.image()).start()
        cluster.run_for(2 * SECOND)
        assert AlarmKind.NODE_CLONED in alarms(n1) | alarms(n3)

        cluster.run_for(2 * SECOND)
        assert AlarmKind.NODE_CLONED not in alarms(n1) | alarms(n3)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("has_run_in_both", [False, True])
def test_one_disk_from_a_copy_of_the_cluster_does_not_disqualify_the_other_nodes(has_run_in_both):
    with running() as cluster:
        hosts = n1, n2, n3 = list(cluster.hosts.values())
        before, images = [storage(n2), storage(n3)], [host.disk.image() for host in hosts]
        restart(cluster)
        cluster.run_for(SAVED_NS)
        from_staging = n1.disk.image()
        cut_power(*hosts)
        for host, image in zip(hosts, images):
            host.disk.restore(image)
        restart(cluster, but="" if has_run_in_both else "n1")
        pay(cluster)
        cluster.run_for(SECOND)
        cut_power(n1)
        n1.disk.restore(from_staging)
        n1.start()

        assert cluster.run_until(lambda: "different histories" in alarms(n2).get(AlarmKind.NODE_CLONED, ""), LIMIT)
        assert (PAYMENT_COUNT, before, False) == (payments(cluster), [storage(n2), storage(n3)], n1.node.is_serving)


@pytest.mark.parametrize("is_old_address_silent", [False, True])
def test_a_node_that_moves_after_a_power_failure_is_not_a_clone(is_old_address_silent):
    with running() as cluster:
        n1, n2, _ = cluster.hosts.values()
        before = storage(n2)
        cut_power(n2)
        moved = clone(cluster, n2, n2.disk.image()) if is_old_address_silent else n2
        moved.start()

        assert cluster.run_until(lambda: moved.node is not None and moved.node.is_serving, LIMIT)
        assert (before, {}) == (storage(moved), alarms(n1))


def test_a_repair_survives_a_restart_of_all_nodes_and_can_be_repeated(monkeypatch):
    make = MemberRepair._make
    with running(groups=1) as cluster:
        n1, n2, _ = cluster.hosts.values()
        damage(cluster, n2)
        n2.start()
        monkeypatch.setattr(MemberRepair, "_make", lambda *given: asyncio.sleep(0) if isinstance(given[2], AddLearner) else make(*given))
        assert cluster.run_until(lambda: "n2" not in n1.node.groups["g1"].applier.configuration.voters, LIMIT)
        monkeypatch.undo()
        restart(cluster)
        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)

        cluster.run_for(SAVED_NS)
        damage(cluster, n2)
        n2.start()
        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)
        assert "~2~" in storage(n2)


def test_a_repair_does_not_bring_back_a_removed_member():
    with running() as cluster:
        n1, n2, _ = cluster.hosts.values()
        damage(cluster, n2)
        pay(cluster)
        do(cluster, removed(cluster.clients["c1"], "n2"))
        n2.start()
        cluster.run_for(4 * SECOND)

        assert ("n1", "n3") == n1.node.groups["default"].core.configuration.names


@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
def test_two_of_five_nodes_are_rebuilt_at_once(engine):
    with running(engine=engine, nodes=5, groups=2) as cluster:
        for name in ("n1", "n4"):
            damage(cluster, cluster.hosts[name])
        cluster.cut(isolate(list(cluster.hosts), "n5"))
        cluster.run_for(SECOND)
        cluster.heal()

        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)
        assert PAYMENT_COUNT == payments(cluster)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_node_that_nobody_can_rebuild_refuses_every_start_and_keeps_its_files(nodes):
    with running(nodes=nodes) as cluster:
        n1 = cluster.hosts["n1"]
        damage(cluster, n1)
        for _ in range(2):
            n1.start()
            cluster.run_for(SAVED_NS)
            assert not n1.is_up

        assert "the file was shortened" in n1.failure
        assert not n1.disk.exists("/data/damaged")


@pytest.mark.parametrize("name", ["high-water", "bootstrap.json"])
def test_a_node_without_one_of_its_files_refuses_to_start(name):
    with running(nodes=1) as cluster:
        n1 = cluster.hosts["n1"]
        cut_power(n1)
        n1.disk.durable.remove(f"/data/{name}")
        n1.start()
        cluster.run_for(SAVED_NS)

        assert f"{name}: the file is missing" in n1.failure


def test_a_majority_that_started_without_its_logs_returns_when_the_files_are_put_back():
    with running() as cluster:
        pay(cluster)
        cut_power(*cluster.hosts.values())
        disks = [cluster.hosts[name].disk.durable for name in ("n1", "n2")]
        for disk in disks:
            disk.move("/data/wal", "/wal")
        cluster.start()
        cluster.run_for(SAVED_NS)
        cut_power(*cluster.hosts.values())
        for disk in disks:
            disk.move("/wal", "/data/wal")
        cluster.start()

        assert PAYMENT_COUNT == payments(cluster)
        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)


def test_a_copy_from_before_a_repair_raises_the_clone_alarm():
    with running() as cluster:
        n1, n2, _ = cluster.hosts.values()
        copy = clone(cluster, n2, n2.disk.image())
        damage(cluster, n2)
        n2.start()
        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)
        assert not alarms(n1)
        copy.start()

        assert cluster.run_until(lambda: "n99:7000" in alarms(n1).get(AlarmKind.NODE_CLONED, "") and not copy.is_up, LIMIT)


ENGINES = [pytest.param(engine, marks=() if engine == "raft" else pytest.mark.full) for engine in CONSENSUS]


def log_of(host):
    return {path: bytes(data) for path, data in host.disk.durable._files.items() if "/wal/" in path}


def stays_suspended(cluster, host, words):
    before = log_of(host)
    host.start()
    assert cluster.run_until(lambda: host.node is not None and words in alarms(host).get(AlarmKind.LOG_INCOMPLETE, ""), LIMIT)
    cluster.run_for(2 * SECOND)
    assert (before, {}, True, False) == (log_of(host), host.node.groups, host.node.health()[0], host.node.ready()[0])


def revert(cluster, host, image):
    pay(cluster)
    host.crash(power_loss=False)
    host.disk.restore(deepcopy(image))
    host.start()
    cluster.run_for(SAVED_NS)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_node_that_is_reverted_to_one_snapshot_twice_is_rebuilt_twice(engine):
    with running(engine=engine) as cluster:
        n2 = cluster.hosts["n2"]
        image = n2.disk.image()
        for generation in (1, 2):
            revert(cluster, n2, image)
            assert cluster.run_until(lambda: is_whole(cluster) and not any(map(alarms, cluster.hosts.values())), LIMIT)
            assert f"~{generation}~" in storage(n2)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_leader_that_has_just_lost_its_majority_confirms_no_rebuild(engine):
    with running(engine=engine) as cluster:
        one, other = (host for host in cluster.hosts.values() if host.name != cluster.leader())
        damage(cluster, one)
        cut_power(other)
        stays_suspended(cluster, one, "quorate recover")
        other.start()

        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)


def test_a_node_at_another_address_is_rebuilt_only_after_the_move_is_recorded():
    with running() as cluster:
        n2 = cluster.hosts["n2"]
        damage(cluster, n2)
        pay(cluster)
        listen_at(n2, 8000)
        stays_suspended(cluster, n2, "`quorate member move n2 --peer n2:8000 --client n2:8001 --endpoints n")
        do(cluster, cluster.clients["c1"].move_member("n2", peer_address="n2:8000", client_address="n2:8001"))

        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)


@pytest.mark.full
def test_a_clone_that_only_advertises_the_recorded_address_is_not_rebuilt():
    with running() as cluster:
        n2 = cluster.hosts["n2"]
        damage(cluster, n2)
        copy = clone(cluster, n2, n2.disk.image())
        copy.config = copy.config.model_copy(update={"peer": copy.config.peer.model_copy(update={"advertise": "n2:7000"})})

        stays_suspended(cluster, copy, "does not reach this process")


@pytest.mark.full
def test_a_node_stays_suspended_if_one_group_cannot_do_without_it():
    with running(groups=1) as cluster:
        spare, victim = (host for host in cluster.hosts.values() if host.name != cluster.leader())
        do(cluster, removed(cluster.clients["c1"].group("g1"), spare.name))
        damage(cluster, victim)

        stays_suspended(cluster, victim, "Group g1 needs")


@pytest.mark.full
def test_a_suspended_node_that_was_removed_is_rebuilt_when_it_is_added():
    with running() as cluster:
        n2, client = cluster.hosts["n2"], cluster.clients["c1"]
        damage(cluster, n2)
        pay(cluster)
        do(cluster, removed(client, "n2"))
        stays_suspended(cluster, n2, "quorate member add n2")
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001"))

        assert cluster.run_until(lambda: is_whole(cluster), LIMIT)


@pytest.mark.full
def test_a_copy_from_before_a_replaced_disk_returns_after_another_replacement():
    with running() as cluster:
        n2 = cluster.hosts["n2"]
        for image in (MemoryFiles(), n2.disk.image()):
            revert(cluster, n2, image)
            cluster.run_for(3 * SECOND)
            do(cluster, replace_everywhere(cluster.clients["c1"], "", "n2", 20))
            assert cluster.run_until(lambda: is_whole(cluster), LIMIT)


def test_empty_nodes_form_no_cluster_with_a_suspended_node():
    with running() as cluster:
        n1, n2, n3 = cluster.hosts.values()
        damage(cluster, n2)
        cut_power(n1, n3)
        for host in (n1, n3):
            host.disk.restore(MemoryFiles())
            host.start()
        stays_suspended(cluster, n2, "quorate recover")

        assert cluster.leader() is None


@pytest.mark.full
def test_an_older_copy_stays_suspended_after_a_restart_without_its_witness():
    with running() as cluster:
        _, n2, n3 = cluster.hosts.values()
        rolled_back(cluster)
        n3.start()
        cluster.run_for(2 * SECOND)
        cut_power(n2, n3)

        stays_suspended(cluster, n2, "is an older copy")


@pytest.mark.full
def test_a_damaged_node_keeps_the_last_copy_of_writes_that_the_others_have_lost():
    with running() as cluster:
        n1, _, n3 = cluster.hosts.values()
        position = n1.node.opened.journal.position
        rolled_back(cluster, is_witnessed=False)
        n3.start()
        assert 0 == payments(cluster)
        if cluster.leader() != "n3":
            do(cluster, cluster.clients["c1"].transfer_leadership(to="n3"))
        n1.disk.durable.open("/data/wal/segment-0000000001.wal").write([b"damage"], position.offset // 2)
        n1.start()
        cluster.run_for(20 * SECOND)

        assert any(b"payment/2" in data for data in log_of(n1).values())


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("is_confirmed", [False, True])
@pytest.mark.parametrize("obstacle", ["the leader is unreachable", "the others are down", "the others have no leader"])
def test_the_log_the_readiness_and_the_alarm_say_what_blocks_a_rebuild(obstacle, is_confirmed):
    with running() as cluster:
        leader = cluster.hosts[cluster.leader()]
        victim, other = (host for host in cluster.hosts.values() if host is not leader)
        damage(cluster, victim)
        victim.start()
        if is_confirmed:
            assert cluster.run_until(lambda: victim.disk.exists("/data/damaged"), LIMIT)
        if obstacle == "the leader is unreachable":
            cluster.cut(isolate([leader.name], victim.name))
            expected, absent = f"cannot reach {leader.name} at {leader.name}:7000", f"{other.name} at"
        elif obstacle == "the others are down":
            cut_power(leader, other)
            expected, absent = f"{other.name} at {other.name}:7000", "reaches"
        else:
            cluster.cut(isolate([leader.name], other.name))
            expected, absent = "a majority", "cannot reach"
        cluster.run_for(15 * SECOND)

        for text in victim.node.ready()[1], alarms(victim)[AlarmKind.LOG_INCOMPLETE]:
            assert expected in text and absent not in text
        assert cluster.trace.events.get(BLOCKED) or (is_confirmed and absent == "cannot reach")
