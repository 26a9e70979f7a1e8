"""A seeded simulation of processes that acquire one lock or semaphore in virtual time while nodes and processes fail.

At each acquisition, the world uses its own clock to count the other processes that may still consider themselves holders.
"""

import asyncio
from random import Random

from quorate import Client, LockLost, QuorateError, Semaphore
from quorate.primitives.coordination.locks import BaseLock, Grant, Lock
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.loop import Process
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.primitives.failing_processes import FailingProcesses

TTL_S = 2.0
QUIET_NS = 30 * SECOND


class World(FailingProcesses):
    def __init__(self, cluster: SimulatedCluster, seed: int, permits: int, processes: int = 4, tasks: int = 1) -> None:
        self.tasks = tasks
        """The number of tasks in each process."""
        self.permits = permits
        self.inside: dict[Grant, Process] = {}
        self.tokens: list[int] = []
        """The tokens in order of acquisition."""
        self.wrong: list[str] = []
        self.entered_count = 0
        self.lost_count = 0
        super().__init__(cluster, Random(f"{seed}/locks"), processes)

    def admission(self, client: object) -> BaseLock:
        if self.permits == 1:
            return Lock("x", on=client, ttl=TTL_S, timeout=self.rng.choice((None, 0, 1, 5)))
        return Semaphore("x", permits=self.permits, on=client, ttl=TTL_S, timeout=self.rng.choice((None, 0, 1, 5)))

    def begin(self, client: Client, process: Process) -> None:
        async def live() -> None:
            while True:
                try:
                    async with self.admission(client) as grant:
                        self.come_in(grant, process)
                        try:
                            await asyncio.sleep(self.rng.choice((0.001, 0.05, 0.3, 4.0)))
                        finally:
                            self.inside.pop(grant, None)
                except LockLost:
                    self.lost_count += 1
                except QuorateError:
                    await asyncio.sleep(0.01)

        for _ in range(self.tasks):
            process.spawn(live())

    def come_in(self, grant: Grant, process: Process) -> None:
        others = [other for other, at in self.inside.items() if at.alive and other.hold.is_valid]
        if len(others) >= self.permits:
            self.wrong.append(f"{grant} comes in beside {others}")
        if self.permits == 1 and self.tokens and grant.token <= self.tokens[-1]:
            self.wrong.append(f"{grant} comes in after token {self.tokens[-1]}")
        self.inside[grant] = process
        self.tokens.append(grant.token)
        self.entered_count += 1


def run_locks(seed: int, permits: int, faults: int, engine: str = "raft", tasks: int = 1) -> World:
    """Runs with faults for a while, after which every process must be able to acquire again."""
    with quiet_cluster(seed, RunSettings(engine=engine)) as cluster:
        world = World(cluster, seed, permits, 4 if tasks == 1 else 2, tasks)
        cluster.run_for(SECOND)
        for _ in range(faults):
            world.disturb()
            cluster.run_for(world.rng.choice((100, 500, 2_000)) * MILLISECOND)
        world.heal()
        before = world.entered_count
        assert cluster.run_until(lambda: world.entered_count >= before + 8, QUIET_NS), "no contender acquires the lock any more"
        assert not world.wrong, world.wrong
        return world
