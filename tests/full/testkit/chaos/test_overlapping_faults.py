"""Faults that overlap must neither destroy a majority nor fail with a traceback."""

import asyncio
import shutil
import sys
import threading

import pytest

from quorate import Client
from quorate.cluster.local import LocalCluster
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults import disks
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.kinds import NotAFault
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.waiting import until


async def wait_ready_without(cluster: LocalCluster, absent: str) -> None:
    """Waits until the other nodes lead every group. They can still report being ready just after they have lost their leader."""

    def have_new_leaders() -> bool:
        others = [status for name, status in cluster.statuses().items() if name != absent]
        return all(each and each.ready and all(group.leader != absent for group in each.groups.values()) for each in others)

    await until(have_new_leaders, "the other nodes are ready", blocking=True)


async def test_only_one_of_two_simultaneous_faults_damages_the_same_disk(injector: FaultInjector) -> None:
    texts = "wipe-disk n2", "roll-back-disk n2"
    results = await asyncio.gather(*(injector.begin(parse(text)) for text in texts), return_exceptions=True)

    [refusal] = [result for result in results if isinstance(result, Exception)]
    assert isinstance(refusal, NotAFault), refusal
    assert "n2` is still active" in refusal.message


@pytest.mark.parametrize("text", ["wipe-disk n2", "corrupt-state n2"])
async def test_a_fault_counts_the_faults_of_other_injectors_until_the_cluster_is_healed(cluster, injector, text) -> None:
    async with FaultInjector(cluster) as first, FaultInjector(cluster) as second:
        results = await asyncio.gather(first.begin(parse(text)), second.begin(parse("wipe-disk n3")), return_exceptions=True)

    [refusal] = [result for result in results if isinstance(result, Exception)]
    assert isinstance(refusal, NotAFault), refusal
    assert "acknowledged writes would be lost" in refusal.message
    admitted = "wipe-disk n3" if refusal is results[0] else text
    assert refusal.message.endswith(f"wait for the end of `{admitted}`, or run `quorate chaos heal`")
    assert (await injector.heal()).healed
    assert {"disks lost": 1} == (await injector.begin(parse("wipe-disk n1"))).touched


async def test_the_disk_of_a_removed_node_can_be_wiped_but_not_copied(cluster: LocalCluster, injector: FaultInjector) -> None:
    await injector.begin(parse("remove n3"))
    await wait_ready_without(cluster, "n3")

    with pytest.raises(NotAFault, match="`remove n3` is still active"):
        await injector.begin(parse("clone n3"))
    assert {"disks lost": 1} == (await injector.begin(parse("wipe-disk n3"))).touched


async def test_a_snapshot_that_a_wipe_has_deleted_cannot_be_damaged(cluster, injector, monkeypatch) -> None:
    call = cluster.call

    def call_and_wipe(name, *arguments, **options):
        monkeypatch.undo()
        call(name, *arguments, **options)
        cluster.kill(name)
        cluster.wipe(name)

    monkeypatch.setattr(cluster, "call", call_and_wipe)
    with pytest.raises(Unavailable, match="snapshot of n3 was deleted"):
        await injector.begin(parse("damage-snapshot n3"))


async def test_a_transfer_whose_new_leader_is_lost_at_once_names_no_node(cluster, injector, monkeypatch) -> None:
    transfer = Client.transfer_leadership

    async def transfer_and_lose_the_majority(client, **options):
        await transfer(client, **options)
        leader = await asyncio.to_thread(cluster.wait_leader)
        survivor, other = (name for name in cluster.names if name != leader)
        await asyncio.to_thread(cluster.kill, leader, other)
        await until(lambda: not cluster.status(survivor).groups["default"].leader)

    monkeypatch.setattr(Client, "transfer_leadership", transfer_and_lose_the_majority)

    assert () == (await injector.begin(parse("transfer"))).nodes


async def test_a_node_without_a_log_cannot_have_it_shortened(cluster: LocalCluster, injector: FaultInjector) -> None:
    [follower] = (await injector.begin(parse("kill one-follower"))).nodes
    await asyncio.to_thread(cluster.wipe, follower)
    await wait_ready_without(cluster, follower)  # The follower may have led another group.

    with pytest.raises(NotAFault, match="has not created one yet"):
        await injector.begin(parse(f"shorten-log {follower}"))


async def test_the_end_of_a_kill_waits_until_a_disk_fault_has_copied_the_node(cluster, injector, monkeypatch) -> None:
    copytree, copying, was_running = shutil.copytree, threading.Event(), []

    def copy_slowly(*arguments):
        monkeypatch.undo()
        copying.set()
        threading.Event().wait(2)  # This is long enough for an unhindered start.
        was_running.append(cluster.is_running("n2"))
        return copytree(*arguments)

    monkeypatch.setattr(shutil, "copytree", copy_slowly)
    kill = await injector.begin(parse("kill n2"))
    await wait_ready_without(cluster, "n2")
    rollback = asyncio.create_task(injector.begin(parse("roll-back-disk n2")))
    await until(lambda: copying.is_set() or (rollback.done() and rollback.result()))
    await injector.end(kill)
    await rollback

    assert [False] == was_running


@pytest.mark.parametrize("texts", [("wipe-disk n3", "remove n2"), ("learner n2", "wipe-disk n3"), ("wipe-disk n2", "wipe-disk n3")])
async def test_only_one_of_two_simultaneous_faults_begins_if_they_would_destroy_the_majority(
    injector: FaultInjector, texts: tuple[str, str]
) -> None:
    results = await asyncio.gather(*(injector.begin(parse(text)) for text in texts), return_exceptions=True)

    [refusal] = [result for result in results if isinstance(result, Exception)]
    assert isinstance(refusal, NotAFault), refusal
    assert (await injector.heal()).healed


async def test_healing_stops_a_rollback_that_is_starting(cluster, injector, monkeypatch) -> None:
    restarted, healed = threading.Event(), threading.Event()

    def wait_for_healing(name):
        monkeypatch.undo()
        restarted.set()
        healed.wait(120)

    monkeypatch.setattr(cluster, "wait_ready", wait_for_healing)
    starting = asyncio.create_task(injector.begin(parse("roll-back-disk n2")))
    await until(restarted.is_set)
    async with FaultInjector(cluster) as other:
        before, _, after = await other.status(), await other.heal(), await other.status()
    pid = cluster.pid("n2")
    healed.set()

    with pytest.raises(Unavailable, match="the cluster was healed"):
        await starting
    assert (["roll-back-disk n2"], [], pid) == (before.member_faults, after.member_faults, cluster.pid("n2"))


async def test_healing_stops_a_clone_that_no_peer_refuses(cluster, injector, monkeypatch) -> None:
    monkeypatch.setattr(disks, "node_command", lambda *_, **__: [sys.executable, "-c", "input()"])
    starting = asyncio.create_task(injector.begin(parse("clone n2")))
    [log] = await until(lambda: [*cluster.directory.node_path("n2").glob("*.copy.*/clone.log")], "the clone runs")
    async with FaultInjector(cluster) as other:
        await other.heal()

    with pytest.raises(Unavailable, match="the cluster was healed"):
        await starting
    assert not log.parent.exists()


async def test_a_kill_during_the_restart_of_a_copied_node_is_not_reported_as_a_crash(cluster, injector, monkeypatch) -> None:
    def kill_and_wait(name):
        monkeypatch.undo()
        cluster.kill(name)
        cluster.wait_ready(name)

    monkeypatch.setattr(cluster, "wait_ready", kill_and_wait)
    with pytest.raises(Unavailable, match="another fault or program stopped n2"):
        await injector.begin(parse("clone n2"))
