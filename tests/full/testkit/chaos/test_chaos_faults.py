"""Each kind of live fault on real nodes behind a real proxy: its effect, its targets, and its removal."""

import asyncio
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.storage.storage_ids import supersedes
from quorate.errors import BadRequest
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.kinds import NotAFault
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.chaos import quiet, until_touched, while_it_lasts, write
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import PATIENCE_S, doubling, until
from tests.support.workload import Workload


@pytest.mark.parametrize(
    ("text", "touched"),
    [
        ("jitter 3ms±3ms", "frames delayed"),
        ("drop 10%", "frames dropped"),
        ("duplicate 50%", "frames duplicated"),
        ("reorder 50% 20ms", "frames overtaken"),
        ("corrupt 5%", "frames damaged"),
        ("bandwidth 1MB/s", "frames delayed"),
        ("tear 5%", "frames torn"),
        ("slicer 64B 100us", "frames sliced"),
        ("limit-data 10kB", "connections closed"),
        ("reset --after 50ms --link one-follower:leader", "connections reset"),
        ("half-open --link one-follower:leader", "frames dropped"),
        ("black-hole --link one-follower:leader", "frames dropped"),
        ("refuse --link one-follower:leader", "connections reset"),
        ("cut --link leader:one-follower", "frames dropped"),
        ("flapping 50ms --link leader:one-follower", "frames dropped"),
        ("swizzle 300ms --link leader:one-follower", "frames dropped"),
        ("drop 100% --only Append,Proposal,Fetched,Accept --first 1 --link leader:*", "frames dropped"),
    ],
)
async def test_a_link_fault_affects_frames(cluster: LocalCluster, injector: FaultInjector, text: str, touched: str) -> None:
    injection = await while_it_lasts(cluster, injector, text)

    assert injection.touched[touched] > 0, injection.touched
    assert not injection.had_no_effect
    assert all(link.state == "open" for link in (await injector.status()).links.values())


async def test_a_connection_close_is_delayed(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("slow-close 50ms"), ttl_s=60)
    await injector.end(await injector.begin(parse("kill one-follower")))
    await injector.end(injection)

    assert injection.touched["connections closed"] > 0


async def test_a_mixed_fault_is_effective_only_if_all_its_parts_are(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("delay 1ms + duplicate 100%"))
    await until_touched(cluster, injector, injection)
    await write(cluster)
    await injector.end(injection)
    assert not injection.had_no_effect

    injection = await injector.begin(parse("delay 1ms + duplicate 0.0001%"))
    await until_touched(cluster, injector, injection)
    await injector.end(injection)

    assert 0 == injection.touched["frames duplicated"]
    assert injection.had_no_effect


async def test_an_isolated_leader_is_replaced_and_named_in_the_fault(cluster: LocalCluster, injector: FaultInjector) -> None:
    leader = await asyncio.to_thread(cluster.wait_leader)
    injection = await injector.begin(parse("isolate leader"), ttl_s=60)
    await asyncio.to_thread(cluster.wait_leader, other_than=leader)
    await write(cluster, without=leader)
    await injector.end(injection)

    assert {f"{leader}>{name}" for name in cluster.names if name != leader} <= set(injection.links)
    assert f"isolate leader ({leader})" == injection.text
    assert injection.touched["frames dropped"] > 0


async def test_a_fault_without_effect_is_reported(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.end(await injector.begin(parse("drop 100% --only Snapshot --link client:n1")))

    assert {"frames dropped": 0, "frames held": 0} == injection.touched
    assert injection.had_no_effect


async def test_the_proxy_enforces_a_ttl_and_the_effect_is_reported_afterwards(cluster: LocalCluster, injector: FaultInjector) -> None:
    for ttl_s in doubling(0.2, "frames are delayed"):
        injection = await injector.begin(parse("delay 1ms"), ttl_s=ttl_s)
        await write(cluster)
        await quiet(injector)
        await injector.end(injection)
        if injection.touched["frames delayed"] > 0:
            break


async def test_the_newer_of_two_faults_controls_their_shared_link(cluster: LocalCluster, injector: FaultInjector) -> None:
    older = await injector.begin(parse("delay 1ms --link n1:*"))
    newer = await injector.begin(parse("cut --link n1:n2"))
    links = (await injector.status()).links
    ruled = {name: view.by for name, view in links.items() if view.by}
    await injector.end(newer)
    after = (await injector.status()).links["n1>n2"].by

    assert {"n1>n2": newer.id, "n1>n3": older.id} == ruled
    assert {older.id: ("n1>n2",)} == newer.took_over
    assert older.id == after


# -- processes


async def test_a_killed_node_is_restarted_when_the_fault_ends(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("kill leader"))
    [dead] = injection.nodes
    assert not cluster.is_running(dead)
    await write(cluster, without=dead)
    await injector.end(injection)
    await asyncio.to_thread(cluster.wait_ready, dead)

    assert {"processes": 1} == injection.touched
    assert f"kill leader ({dead})" == injection.text


async def test_all_nodes_keep_their_data_after_being_killed_and_healed(cluster: LocalCluster, injector: FaultInjector) -> None:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        await client.put("kept", "yes")
    injection = await injector.begin(parse("kill all"))
    assert not any(map(cluster.is_running, cluster.names))
    healed = await injector.heal()
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        found = await client.get("kept")

    assert healed.healed, healed
    assert {"processes": 3} == injection.touched
    assert found is not None and b"yes" == found.value


async def test_a_node_stays_paused_until_the_fault_ends(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("pause one-follower"), ttl_s=60)
    [name] = injection.nodes
    assert "paused" == (await injector.status()).nodes[name].process
    await write(cluster, without=name)
    await injector.end(injection)

    assert "running" == (await injector.status()).nodes[name].process


async def test_a_node_that_another_command_has_paused_cannot_be_paused_again(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("pause n3"), ttl_s=PATIENCE_S)
    async with FaultInjector(cluster) as other:
        with pytest.raises(NotAFault, match="another command has paused n3"):
            await other.begin(parse("pause n3"), ttl_s=PATIENCE_S)

    assert "paused" == cluster.process("n3").state
    await injector.end(injection)


async def test_a_paused_node_resumes_when_the_ttl_of_an_abandoned_fault_expires(cluster: LocalCluster) -> None:
    async with FaultInjector(cluster) as forgetful:
        [name] = (await forgetful.begin(parse("pause random"), ttl_s=0.3, seed=3)).nodes
        await until(lambda: not cluster.record.nodes[name].paused, f"{name} resumes", blocking=True)


async def test_heal_finds_faults_injected_by_others(cluster: LocalCluster, injector: FaultInjector) -> None:
    await asyncio.to_thread(cluster.pause, "n1")
    await asyncio.to_thread(cluster.kill, "n2")
    await asyncio.to_thread(cluster.call, "n3", "fault_clock", 700, 0, 0, "", timeout_s=PATIENCE_S)
    async with FaultInjector(cluster) as others:
        await others.begin(parse("cut --link n1:n3"))
    healed = await injector.heal()
    again = await injector.heal()

    assert healed.healed, healed
    assert (["n1"], ["n2"], ["n3"], 1) == (healed.resumed, healed.started, healed.clocks, len(healed.links))
    assert 9 == healed.probed
    assert (True, [], [], [], []) == (again.healed, again.links, again.resumed, again.started, again.clocks)


async def test_a_power_cut_loses_what_was_not_synced_and_nothing_that_was_acknowledged(
    cluster: LocalCluster, injector: FaultInjector
) -> None:
    """In a torn crash, the beginning of the last write reached the disk, and the node says so when it starts."""
    async with Workload(cluster.endpoints) as load:
        for how in ("--lose-unsynced", "--torn-tail"):
            await load.progress(100)
            injection = await injector.begin(parse(f"kill leader {how}"), seed=5)
            await injector.end(injection)
            await asyncio.to_thread(cluster.wait_ready, *injection.nodes)
            assert injection.touched["bytes not synced"] > 0
        await load.progress(100)
        await load.stop()

        assert [] == await load.verify()
    assert "torn tail truncated" in cluster.log_path(injection.nodes[0]).read_text("utf-8")


# -- clocks and disks


@pytest.mark.parametrize(("text", "offset"), [("clock n3 +5s", 5_000), ("clock n3 -2s", -2_000)])
async def test_a_clock_is_skewed_until_the_fault_ends(cluster: LocalCluster, injector: FaultInjector, text: str, offset: int) -> None:
    injection = await injector.begin(parse(text))
    wrong = (await injector.status()).nodes["n3"].devices
    await injector.end(injection)
    right = (await injector.status()).nodes["n3"].devices

    assert wrong is not None and offset == wrong.clock_offset_ms
    assert 0 < wrong.clock_ends_in_ms <= 30_000
    assert right is not None and right.is_healthy
    assert {"clocks": 1} == injection.touched


async def test_a_node_ends_its_faults_by_itself(cluster: LocalCluster, injector: FaultInjector) -> None:
    await injector.begin(parse("clock n1 drift 200000ppm"), ttl_s=0.05)
    await injector.begin(parse("slow-disk n1 5ms"), ttl_s=0.05)

    await quiet(injector)


@pytest.mark.parametrize(
    ("text", "touched"),
    [
        ("slow-disk all 5ms", "fsyncs slowed"),
        ("stall-disk one-follower", "fsyncs slowed"),
        ("lying-disk all", "fsyncs skipped"),
        ("full-disk leader", "writes refused"),
        ("fail-disk leader", "writes refused"),
    ],
)
async def test_a_disk_fault_takes_effect_and_the_node_recovers_when_it_ends(
    cluster: LocalCluster, injector: FaultInjector, text: str, touched: str
) -> None:
    injection = await injector.begin(parse(text), ttl_s=60)
    await write(cluster, without=injection.nodes[0] if len(injection.nodes) == 1 else "")
    await injector.end(injection)
    await asyncio.to_thread(cluster.wait_ready)

    assert injection.touched[touched] > 0, injection.touched
    assert all(node.devices is not None and node.devices.is_healthy for node in (await injector.status()).nodes.values())


@pytest.mark.parametrize(("first", "second"), [("slow-disk n1 5ms", "slow-disk n1 7ms"), ("clock n1 +5s", "clock n1 +2s")])
async def test_the_newer_of_two_device_faults_applies_and_ending_the_older_changes_nothing(
    cluster: LocalCluster, injector: FaultInjector, first: str, second: str
) -> None:
    older = await injector.begin(parse(first))
    newer = await injector.begin(parse(second))
    before = (await injector.status()).nodes["n1"].devices
    await injector.end(older)
    between = (await injector.status()).nodes["n1"].devices
    await injector.end(newer)
    after = (await injector.status()).nodes["n1"].devices

    assert before is not None and between is not None and after is not None
    assert (before.disk, before.clock_offset_ms) == (between.disk, between.clock_offset_ms)
    assert after.is_healthy and not between.is_healthy


@pytest.mark.parametrize("verb", ["flip-bit", "shorten-log", "roll-back-disk"])
async def test_a_node_that_has_lost_writes_is_rebuilt_before_the_fault_ends(cluster: LocalCluster, injector: FaultInjector, verb) -> None:
    await write(cluster)
    before = cluster.status("n2", timeout_s=PATIENCE_S).storage
    injection = await injector.begin(parse(f"{verb} n2"))
    await asyncio.to_thread(cluster.wait_ready, "n2")

    assert supersedes(cluster.status("n2", timeout_s=PATIENCE_S).storage, before)
    await injector.end(injection)


async def test_a_clone_is_refused(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("clone n2"))
    await injector.end(injection)

    assert "another process with the identity of n2" in injection.notes[-1]
    assert "node_cloned" in {alarm.kind for status in cluster.statuses(timeout_s=PATIENCE_S).values() for alarm in status.alarms}


async def test_a_node_that_refuses_its_directory_is_replaced_by_heal(cluster: LocalCluster, injector: FaultInjector) -> None:
    """The node's directory is set aside next to those that were damaged before."""
    await write(cluster)
    injection = await injector.begin(parse("kill one-follower"))
    [name] = injection.nodes
    (cluster.data_path(name) / "identity.json").write_text("damaged")
    cluster.start(name)
    (cluster.directory.node_path(name) / "data.damaged.1").mkdir()
    await until(lambda: not cluster.is_running(name), f"{name} exits", blocking=True)
    async with FaultInjector(cluster) as others:
        healed = await others.heal()

    storage = cluster.status(name, timeout_s=PATIENCE_S).storage
    await injector.end(injection)

    assert healed.healed, healed
    assert [name] == healed.replaced
    assert storage == cluster.status(name, timeout_s=PATIENCE_S).storage  # a healed node is left unchanged
    assert (cluster.directory.node_path(name) / "data.damaged.2" / "wal").is_dir()


async def test_a_node_whose_disk_was_wiped_does_not_vote_until_it_is_replaced(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("wipe-disk one-follower"))
    [name] = injection.nodes
    await until(lambda: cluster.statuses()[name] is not None, f"{name} answers", blocking=True)
    assert not cluster.status(name, timeout_s=PATIENCE_S).ready
    await injector.end(injection)
    await asyncio.to_thread(cluster.wait_ready, name)

    assert {"disks lost": 1} == injection.touched


@pytest.mark.parametrize("text", ["wipe-disk n1,n2", "flip-bit n1,n2"])
async def test_a_disk_is_not_wiped_if_the_other_nodes_form_no_quorum(cluster: LocalCluster, injector: FaultInjector, text: str) -> None:
    """The refusal itself wipes no disk and kills no process."""
    before = [(cluster.pid(name), cluster.status(name, timeout_s=PATIENCE_S).storage) for name in cluster.names]
    with pytest.raises(NotAFault, match="are not a quorum"):
        await injector.begin(parse(text))

    assert before == [(cluster.pid(name), cluster.status(name, timeout_s=PATIENCE_S).storage) for name in cluster.names]


async def test_a_kill_that_names_a_stopped_node_is_refused_and_changes_nothing(cluster: LocalCluster, injector: FaultInjector) -> None:
    await asyncio.to_thread(cluster.kill, "n3")
    with pytest.raises(NotAFault, match="n3 is not running"):
        await injector.begin(parse("kill n1,n3"))

    assert (True, False) == (cluster.is_running("n1"), cluster.is_running("n3"))


# -- members


@pytest.mark.parametrize("text", ["remove one-follower", "remove leader", "learner one-follower"])
async def test_a_removed_or_demoted_member_votes_again_when_the_fault_ends(
    cluster: LocalCluster, injector: FaultInjector, text: str
) -> None:
    injection = await injector.begin(parse(text))
    [name] = injection.nodes
    others = ",".join(cluster.client_address(each) for each in cluster.names if each != name)
    async with connect(others, timeout=PATIENCE_S) as client:
        before = {member.name: member.voter for member in await client.members()}
        await injector.end(injection)
        healed = await injector.heal()
        after = {member.name: member.voter for member in await client.members()}

    assert before.get(name) is (False if text.startswith("learner") else None)
    assert healed.healed, healed
    assert dict.fromkeys(cluster.names, True) == after


async def test_leadership_is_transferred(cluster: LocalCluster, injector: FaultInjector) -> None:
    leader = await asyncio.to_thread(cluster.wait_leader)
    injection = await injector.begin(parse("transfer one-follower"))

    assert injection.ended_ns is not None
    assert leader not in injection.nodes


# -- impossible faults


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("isolate n9", "unknown node 'n9'"),
        ("cut --link n1:n1", "unknown link n1>n1; the links are n1>n2"),
        ("cut --link n1:client", ""),
        ("ring", "a ring needs at least four nodes"),
        ("corrupt 1% --link client:n1", 'does not support "corrupt"'),
        ("partition minority / n1,n2,n3", "must not be on both sides"),
    ],
)
async def test_an_impossible_fault_changes_nothing(cluster: LocalCluster, injector: FaultInjector, text: str, complaint: str) -> None:
    if not complaint:
        await injector.begin(parse(text))
        return
    with pytest.raises(BadRequest, match=complaint):
        await injector.begin(parse(text))

    assert not injector.ongoing
    assert all(link.state == "open" for link in (await injector.status()).links.values())


async def test_a_cluster_without_the_proxy_or_fault_injection_explains_how_to_enable_them(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1) as plain:
        async with FaultInjector(plain) as injector:
            with pytest.raises(BadRequest, match="quorate up --proxy"):
                await injector.begin(parse("drop 1%"))
            with pytest.raises(BadRequest, match="quorate up --faults"):
                await injector.begin(parse("slow-disk n1 5ms"))
            with pytest.raises(BadRequest, match="quorate up --faults"):
                await injector.begin(parse("kill n1 --torn-tail"))
            with pytest.raises(NotAFault, match="no node in this cluster matches 'follower'"):
                await injector.begin(parse("kill follower"))

            assert plain.is_running("n1")


async def test_a_corrupted_state_is_out_of_service_until_the_fault_ends(cluster: LocalCluster, injector: FaultInjector) -> None:
    injection = await injector.begin(parse("corrupt-state leader"))
    [name] = injection.nodes
    assert cluster.status(name).groups["default"].has_diverged

    await injector.end(injection)
    assert not cluster.status(name).groups["default"].has_diverged
