"""A service's leader task runs only on the leader, one instance at a time, and restarts after errors."""

import asyncio
from collections.abc import Coroutine, Iterable
from pathlib import Path

import pytest

from quorate.cluster.node import leader_tasks
from quorate.cluster.node.leader_tasks import LeaderTask
from quorate.cluster.node.services import HostingNode, NoSettings, Service
from quorate.cluster.replica.replica import Replica
from quorate.cluster.wire.rpc import ServerConnection
from quorate.protocols.core import Clock, Note, ReadReady
from tests.support.cluster.node.world import World


class Node(HostingNode):
    """Hosts one replica and keeps what was started."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.tasks: list[asyncio.Task[None]] = []

    @property
    def name(self) -> str:
        return "n1"

    @property
    def clock(self) -> Clock:
        return self.world.clock

    @property
    def replicas(self) -> Iterable[Replica]:
        return [self.world.replica]

    def replica(self, group: str) -> Replica:
        return self.world.replica

    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def answer(self, connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
        raise NotImplementedError


class RecordingService(Service):
    """Records the life cycle of its leader task. Each run first raises the next of `errors`, if any."""

    name = "working"

    def __init__(self, node: HostingNode) -> None:
        super().__init__(node, NoSettings())
        self.output: list[str] = []
        self.errors: list[BaseException] = []
        self.may_end = asyncio.Event()
        self.may_end.set()

    async def lead(self, replica: Replica) -> None:
        self.output.append("begins")
        if self.errors:
            raise self.errors.pop(0)
        try:
            await asyncio.Event().wait()
        finally:
            await self.may_end.wait()
            self.output.append("ends")


class LeaderTaskRunner:
    """Runs a leader task. The scripted core decides leadership, and the test completes the barriers."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.node = Node(world)
        self.service = RecordingService(self.node)
        LeaderTask(self.node, self.service, world.replica).begin()

    async def leader(self, name: str, term: int) -> None:
        self.world.core.leader, self.world.core.term = name, term
        effects = self.world.effects()
        effects.notes = [Note("leader", {})]
        await self.world.turn(effects)

    async def barrier(self) -> None:
        """Completes the pending barriers."""
        await self.world.turn()
        effects = self.world.effects()
        effects.reads = [ReadReady(token, self.world.core.commit) for token, _ in self.world.core.all("read") if isinstance(token, int)]
        self.world.core.fed.clear()
        await self.world.turn(effects)
        await asyncio.sleep(0)


@pytest.fixture
async def led(tmp_path: Path) -> LeaderTaskRunner:
    return LeaderTaskRunner(await World(tmp_path).begin())


async def test_a_leader_task_starts_after_a_barrier_and_is_cancelled_when_leadership_ends(led: LeaderTaskRunner) -> None:
    await led.leader("n1", 2)
    assert [] == led.service.output
    await led.barrier()
    assert ["begins"] == led.service.output
    await led.leader("n2", 3)
    await asyncio.wait(led.node.tasks)

    assert ["begins", "ends"] == led.service.output
    assert not led.world.replica.is_leader


async def test_a_new_term_restarts_the_task_after_the_previous_run_has_ended(led: LeaderTaskRunner) -> None:
    await led.leader("n1", 2)
    await led.barrier()
    led.service.may_end.clear()
    await led.leader("n1", 4)
    await led.barrier()
    assert ["begins"] == led.service.output
    led.service.may_end.set()
    await asyncio.wait(led.node.tasks[:1])
    await asyncio.sleep(0)
    await led.barrier()

    assert ["begins", "ends", "begins"] == led.service.output


@pytest.mark.parametrize("error", [ValueError("a mistake"), asyncio.CancelledError()])
async def test_a_leader_task_restarts_after_an_error(led: LeaderTaskRunner, error: BaseException, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_tasks, "RESTART_S", 0)
    led.service.errors.append(error)
    await led.leader("n1", 2)
    await led.barrier()
    await asyncio.sleep(0.01)
    await led.barrier()

    assert ["begins", "begins"] == led.service.output


@pytest.mark.parametrize("end", ["fail", "stop"])
async def test_stopping_the_replica_cancels_the_leader_task(led: LeaderTaskRunner, end: str) -> None:
    await led.leader("n1", 2)
    await led.barrier()
    if end == "fail":
        led.world.replica.fail(OSError("the disk"))
    else:
        led.world.replica.stop()
    await asyncio.wait(led.node.tasks)

    assert ["begins", "ends"] == led.service.output
