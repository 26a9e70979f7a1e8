"""Runs programs in virtual time, on a real node and with real Coordinators.

There are three processes: the one that runs the programs, a peer of the same service, and a service that joins transactions.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import count
from random import Random

from quorate.cluster.config.settings import TimingConfig
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.settings import QUIET, RunSettings
from tests.support.transactions.programs.application import SCHEMA, AsyncApplication
from tests.support.transactions.programs.campaign import Campaign
from tests.support.transactions.programs.execution import FAULT_NOTICE_S, RECONNECT_S, AsyncRun
from tests.support.transactions.programs.generator import OUTAGE_S
from tests.support.transactions.programs.inspection import PATIENCE_S, Inspector
from tests.support.transactions.programs.journal import WORLD, Event, Evidence, What
from tests.support.transactions.programs.simulated.database import Server
from tests.support.transactions.programs.simulated.processes import ServiceProcess, simulation
from tests.support.transactions.programs.syntax import FAULTS, IDS_MAX, MODES, Api, Kind, Node

BATCH_COUNTS = dict.fromkeys((None, *FAULTS), 40)
"""Concurrent programs share log entries, heartbeats and the recovery from their fault, which are most of the cost."""
SETTINGS = RunSettings(nodes=1, timing=TimingConfig(election_timeout_ms=3000, heartbeat_ms=1000, lease_ms=1200))
"""Other simulations fail the nodes. Here, further nodes and heartbeats would only cost time."""


class Member(ServiceProcess):
    def __init__(self, world: SimulatedWorld, service: str) -> None:
        super().__init__(world.cluster, service, world.servers)
        self._world = world
        self.app = AsyncApplication(self.coordinator, self.client, self.engines, self._record)
        self.run(self.app.coordinator.__aenter__())

    def _record(self, event: Event) -> None:
        if self.process.alive:
            self._world.events.append(event)


class SimulatedWorld:
    """Implements `Host` for the programs and `World` for the inspector."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.events: list[Event] = []
        self._rng = Random(0)
        self.servers = {name: Server(name, self._rng, is_serial=mode == "at") for name, mode in MODES.items()}
        for server in self.servers.values():
            for statement in SCHEMA:
                server.execute(statement)
        self._main, self._peer, self._service = Member(self, "orders"), Member(self, "orders"), Member(self, "warehouse")
        self.service = self._service.app
        self._peer.run(self._peer.app.create_inboxes())
        self._inspector = Inspector(self, self._peer.client, self._peer.app.coordinator, self._peer.make_id)
        self._bases = count(IDS_MAX, IDS_MAX)
        self._tasks: list[asyncio.Task] = []
        """The faults and the requests of the current program, which outlive a crash."""

    def run(self, programs: Sequence[Node]) -> list[Evidence]:
        by_base, start = {next(self._bases): program for program in programs}, asyncio.Barrier(len(programs))
        self._rng.seed(0)
        self.events, self._tasks, self._fault_time = [], [], 0
        process = self._main.process
        running = [process.spawn(AsyncRun(self, program, base).execute(start)) for base, program in by_base.items()]

        def has_ended() -> bool:
            return all(task.done() for task in self._tasks + running * process.alive)

        problems = [] if self.cluster.run_until(has_ended, int(2 * PATIENCE_S * SECOND)) else ["the program does not end"]
        errors = ["it was cancelled" if task.cancelled() else task.exception() for task in running + self._tasks if task.done()]
        problems += [f"the runner has failed: {error!r}" for error in errors if error]
        if not process.alive:
            self._main = Member(self, "orders")
        elif Event(WORLD, What.FAULT, Kind.LEAVE) in self.events and not problems:
            self._main.run(self.app.coordinator.__aenter__())
        found = self._peer.run(self._inspector.collect(by_base, lambda: self.events))
        problems += [*self.cluster.loop.problems, *(each for server in self.servers.values() for each in server.misuses)]
        for evidence in found:
            evidence.leftovers += problems
        return found

    # Host

    @property
    def app(self) -> AsyncApplication:
        return self._main.app

    def schedule_fault(self, kind: str, *, after_s: float) -> float:
        if not self._fault_time:
            self._fault_time = self.cluster.loop.time() + FAULT_NOTICE_S
            self._tasks.append(self._peer.process.spawn(self._fault(kind)))
        return self._fault_time - after_s - self.cluster.loop.time()

    async def _fault(self, kind: str) -> None:
        await asyncio.sleep(FAULT_NOTICE_S)
        self.events.append(Event(WORLD, What.FAULT, kind))
        process = self._main.process
        if kind == Kind.CRASH:
            self._main.kill()
        elif kind == Kind.LEAVE:
            await process.spawn(self.app.coordinator.__aexit__(None, None, None))
        else:
            links = [(process.name, "n1"), ("n1", process.name)]
            self.cluster.cut(links)
            await asyncio.sleep(OUTAGE_S)
            self.cluster.set(links, QUIET)
            await process.spawn(self._main.client.get("reconnected", timeout=PATIENCE_S))
            await asyncio.sleep(RECONNECT_S)

    def spawn_in_service(self, work) -> asyncio.Task:
        self._tasks.append(task := self._service.process.spawn(work))
        return task

    async def in_thread(self, function: Callable) -> None:
        await asyncio.sleep(0.0002)  # The simulator has no threads, so only their delay remains.
        await function()

    # World

    async def sql(self, database: str, statement: str) -> list[tuple]:
        return list(self.servers[database].execute(statement).rows)

    async def leftovers(self) -> list[str]:
        databases = [each for member in (self._main, self._peer, self._service) for each in member.app.databases.values()]
        return [
            *(f"a branch is prepared: {branch}" for server in self.servers.values() for branch in server.prepared),
            *(f"a database transaction is open: {server.name}" for server in self.servers.values() if server.open),
            *(f"a connection is checked out: {each.name}" for each in databases if each.engine.pool.checkedout()),
        ]

    async def outcomes(self, gids: list[str]) -> list[str]:
        return [each.value for each in await asyncio.gather(*map(self._peer.app.coordinator.outcome, gids))]


def simulated_campaign() -> Campaign:
    return Campaign(lambda: simulation(SimulatedWorld, 0, SETTINGS), Api.ASYNCIO, batch_counts=BATCH_COUNTS)
