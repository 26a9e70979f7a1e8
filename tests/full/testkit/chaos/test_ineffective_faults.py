"""A fault on a node that changes nothing counts nothing, even after the same fault has had an effect."""

import asyncio
from contextlib import nullcontext

import pytest

from quorate import connect
from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import until

TTL_S = 600


@pytest.mark.parametrize(
    ("first", "repeats", "counter", "refusal"),
    [
        ("kill", "kill stop restart pause", "processes", "is not running"),
        ("pause", "pause", "processes", ""),
        ("transfer", "transfer", "leaderships handed over", ""),
        ("remove", "remove learner", "members changed", "is not a member"),
        ("wipe-disk", "wipe-disk flip-bit shorten-log roll-back-disk clone corrupt-state", "disks lost", "is still active"),
    ],
)
async def test_a_fault_on_a_node_that_already_has_it_counts_nothing(injector, first, repeats, counter, refusal):
    effective = await injector.begin(parse(f"{first} one-follower"), ttl_s=TTL_S)
    for verb in repeats.split():
        with pytest.raises(QuorateError, match=refusal) if refusal else nullcontext():
            await injector.begin(parse(f"{verb} {effective.nodes[0]}"))

    assert {counter: 1} == effective.touched
    assert repeats.split() == [each.fault.verb for each in injector.attempted if each.had_no_effect]


async def test_promoting_the_primary_counts_nothing(tmp_path):
    with running_cluster(tmp_path, engine="logship") as cluster:
        async with connect(cluster.endpoints) as client, FaultInjector(cluster) as injector:
            await client.put("x", "1")
            idle = await injector.begin(parse("promote-by-hand leader"))
            await until(lambda: cluster.status("n3").groups["default"].keys, "the write reaches n3", blocking=True)
            effective = await injector.begin(parse("promote-by-hand n3"))

    assert [0, 1] == [each.touched["primaries made by hand"] for each in (idle, effective)]


async def test_a_restart_is_not_an_effect_of_a_disk_or_clock_fault(cluster, injector):
    injections = [await injector.begin(parse(text), ttl_s=TTL_S) for text in ("slow-disk n1 1ms", "clock n1 drift 1ppm")]
    await asyncio.to_thread(cluster.restart, "n1")
    await asyncio.to_thread(cluster.wait_ready)

    for injection in injections:
        await injector.end(injection)
        assert ({}, True) == (injection.touched, injection.had_no_effect)
        assert "n1 were not counted" in injection.notes[0]


@pytest.mark.parametrize("text", ["kill n1", "restart n1"])
async def test_a_fault_keeps_only_its_own_effects_when_another_fault_ends_the_process(cluster, injector, text):
    injections = [await injector.begin(parse(each), ttl_s=TTL_S) for each in ("clock n1 drift 1ppm", "clock n1 +1s")]
    await injector.begin(parse(text))
    await asyncio.to_thread(cluster.wait_ready)

    assert [{"clocks": 0}, {"clocks": 1}] == [(await injector.end(each)).touched for each in injections]
