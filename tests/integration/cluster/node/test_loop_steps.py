"""A node reports the longest step of its event loop. The tests advance the CPU clock themselves."""

import asyncio

import pytest
import uvloop

from quorate.clock import ManualClock
from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.monitoring.loop_steps import StepMeter
from quorate.cluster.node.node import Node
from tests.support.cluster.node.single_node import alone, running
from tests.support.waiting import until


def longest_s(node):
    return next(sample.value for sample in node.samples() if sample.name == "quorate_loop_longest_step_seconds")


@pytest.mark.full
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_long_step_is_reported_unless_it_belongs_to_the_start(tmp_path, run):
    spent_s = []

    async def main():
        node = Node(alone(tmp_path), Environment(cpu_s=lambda: sum(spent_s), on_hosting=lambda: spent_s.append(30)))
        life = asyncio.create_task(node.run())
        try:
            await until(lambda: spent_s and node.is_serving)
            for _ in range(3):
                asyncio.get_running_loop().call_soon(spent_s.append, 0.25)
            await until(lambda: longest_s(node))
            assert 0.75 == longest_s(node)
            assert ["loop_blocked"] == [alarm["kind"] for alarm in node.status()["alarms"]]
        finally:
            node.stop()
            await life

    run(main())


@pytest.mark.full
async def test_a_node_in_the_loop_of_an_application_measures_nothing(tmp_path):
    async with running(alone(tmp_path)) as n1:
        n1.node.steps.on_tick()
        assert 0 == longest_s(n1.node)


def test_only_a_long_step_raises_the_alarm_which_clears_after_a_minute():
    clock, alarms, spent_s = ManualClock(), Alarms(), []
    meter = StepMeter(clock, lambda: sum(spent_s), alarms)
    meter.start()

    def after(step_count, cpu_s):
        for _ in range(step_count):
            clock.advance(1)
            spent_s.append(cpu_s)
            meter.on_tick()
        return meter.longest_s, alarms.count(AlarmKind.LOOP_BLOCKED)

    assert (0.25, 0) == after(99, 0.25)
    assert (0.5, 1) == after(1, 0.5)
    assert (0.5, 1) == after(60, 0.125)
    assert (0.125, 0) == after(10, 0.125)
