"""A node whose disk was reverted to an older copy receives the lost entries again. Until then, its leader does not count it."""

import pytest

from quorate.protocols.core import NodeId
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.engine_simulator.world.world import World
from tests.support.protocols.fuzzing import Unchecked

SECOND = 1_000 * MILLISECOND


def run(world: World, duration: int) -> None:
    until = world.schedule.now + duration
    while world.schedule.now < until and world.schedule.step():
        pass


def start(world: World, node: Node) -> None:
    world.start(node)
    world.run_clock(node)


def leader(world: World) -> Node:
    for _ in range(20):
        run(world, SECOND)
        if found := world.leader():
            return found
    raise AssertionError("there is no leader")


def write(world: World, count: int) -> int:
    """Submits writes and returns how many succeeded."""
    done: list[Outcome] = []
    for number in range(count):
        operation = Operation("write", lambda _, outcome, __: done.append(outcome), b"%d" % number, None, "")
        world.request(leader(world).name if number == 0 else world.leader().name, operation)
        run(world, 50 * MILLISECOND)
    run(world, SECOND)
    return done.count(Outcome.DONE)


def caught_up(world: World, name: NodeId) -> bool:
    return leader(world).core.status.progress[name].caught_up


@pytest.mark.parametrize("engine", ENGINES)
def test_a_node_on_an_older_copy_of_its_disk_catches_up(engine: str) -> None:
    world = World(load(engine), Settings(nodes=3), 1, checker_class=Unchecked)
    for node in world.nodes.values():
        start(world, node)
    assert 5 == write(world, 5)
    victim = next(node for node in world.nodes.values() if node is not leader(world))
    copy = victim.disk.durable.copy()
    assert 20 == write(world, 20)
    for _ in range(2):
        world.crash(victim)
        victim.disk.durable = copy.copy()
        start(world, victim)
        run(world, 10 * SECOND)

        assert leader(world).machine.applied == victim.machine.applied
        assert caught_up(world, victim.name)
