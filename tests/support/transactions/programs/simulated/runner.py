"""Runs programs in virtual time, on a real node and with real Coordinators.

There are three processes: the one that runs the programs, a peer of the same service, and a service that joins transactions.
"""

import asyncio
import gc
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from inspect import CORO_CREATED, getcoroutinestate
from itertools import count
from random import Random
from types import AsyncGeneratorType, CoroutineType
from unittest.mock import patch

from quorate.cluster.config.settings import TimingConfig
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.host import EPOCH_MS
from quorate.testkit.node_simulator.settings import QUIET, RunSettings
from quorate.transactions import Coordinator
from quorate.transactions.sql.urls import DIALECTS
from quorate.transactions.topics.client.topics import Topics
from tests.support.transactions.programs.application import SCHEMA, AsyncApplication
from tests.support.transactions.programs.campaign import Campaign
from tests.support.transactions.programs.execution import FAULT_NOTICE_S, RECONNECT_S, AsyncRun
from tests.support.transactions.programs.generator import OUTAGE_S
from tests.support.transactions.programs.inspection import PATIENCE_S, Inspector
from tests.support.transactions.programs.journal import WORLD, Event, Evidence, What
from tests.support.transactions.programs.simulated.database import Connection, Server, SimulatedDialect, engine_for
from tests.support.transactions.programs.syntax import FAULTS, IDS_MAX, MODES, Api, Kind, Node

BATCH_COUNTS = dict.fromkeys((None, *FAULTS), 40)
"""Concurrent programs share log entries, heartbeats and the recovery from their fault, which are most of the cost."""
SETTINGS = RunSettings(nodes=1, timing=TimingConfig(election_timeout_ms=3000, heartbeat_ms=1000, lease_ms=1200))
"""Other simulations fail the nodes. Here, further nodes and heartbeats would only cost time."""


class Member:
    """A simulated process of a service."""

    def __init__(self, world: "SimulatedWorld", service: str) -> None:
        self.client, self.process = world.cluster.client(f"{service}-{len(world.cluster.clients)}")
        self.connections: list[Connection] = []
        self._rng = Random(self.process.name)
        self._world = world
        engines = {name: engine_for(server, self.connections) for name, server in world.servers.items()}
        self.app = AsyncApplication(Coordinator(self.client, make_id=self.make_id, service=service), engines, self._record)
        self.run(self.app.coordinator.__aenter__())

    def make_id(self, size: int) -> str:
        return self._rng.randbytes(size).hex()

    def _record(self, event: Event) -> None:
        if self.process.alive:
            self._world.events.append(event)

    def run(self, work):
        return self._world.cluster.run(self.process.spawn(work))

    def kill(self) -> None:
        self._world.cluster.streams.died(self.process, power_loss=False)
        self.process.kill()
        for connection in list(self.connections):
            connection.stop()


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


@contextmanager
def _simulated_world() -> Iterator[SimulatedWorld]:
    with ExitStack() as stack:
        world = _start(stack)
        try:
            yield world
        finally:
            # The cleanup code of the killed coroutines fails without a loop. It runs now, so that it cannot use the next world's loop.
            with warnings.catch_warnings(action="ignore"), patch("sys.unraisablehook", lambda _: None):
                Context().run(stack.close)
                vars(world).clear()
                Context().run(_collect_garbage)


def _collect_garbage() -> None:
    gc.collect()
    gc.collect()  # The first pass has run cleanup code, which has made more coroutines.
    # SQLAlchemy's suspended greenlets keep some of them alive, and Python would warn about those at exit.
    for each in gc.get_objects():
        if type(each) is CoroutineType and getcoroutinestate(each) == CORO_CREATED:
            each.close()
        elif type(each) is AsyncGeneratorType and each.ag_code is Topics._consume.__code__:
            with suppress(StopIteration, RuntimeError):
                each.aclose().send(None)


def _start(stack: ExitStack) -> SimulatedWorld:
    stack.enter_context(patch.dict(DIALECTS, sqlite=SimulatedDialect()))
    # The scans repair failovers, which do not happen here, and they would cost more than the programs.
    stack.enter_context(patch("quorate.transactions.client.recovery.SCAN_INTERVAL_S", 600))
    cluster = stack.enter_context(quiet_cluster(0, SETTINGS))
    stack.enter_context(patch("time.time_ns", lambda: EPOCH_MS * MILLISECOND + cluster.loop.now_ns))
    cluster.run_for(3 * SECOND)  # The node creates the groups of its services.
    return SimulatedWorld(cluster)


def simulated_campaign() -> Campaign:
    return Campaign(_simulated_world, Api.ASYNCIO, batch_counts=BATCH_COUNTS)
