"""The processes of a service on a simulated cluster, and the disposal of the coroutines that killing them leaves behind."""

import gc
import warnings
from asyncio import CancelledError
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from inspect import CORO_CREATED, getcoroutinestate
from random import Random
from types import AsyncGeneratorType, CoroutineType
from unittest.mock import patch

from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.host import EPOCH_MS
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions import Coordinator
from quorate.transactions.application.sql.urls import DIALECTS
from quorate.transactions.application.topics.topics import Topics
from tests.support.transactions.programs.simulated.database import Connection, Server, SimulatedDialect, engine_for


class ServiceProcess:
    """A simulated process with a Coordinator that has not been entered, and an engine for each database."""

    def __init__(self, cluster: SimulatedCluster, service: str, servers: Mapping[str, Server]) -> None:
        self.client, self.process = cluster.client(f"{service}-{len(cluster.clients)}")
        self.connections: list[Connection] = []
        self._cluster = cluster
        self._rng = Random(self.process.name)
        self.engines = {name: engine_for(server, self.connections) for name, server in servers.items()}
        self.coordinator = Coordinator(self.client, make_id=self.make_id, service=service)

    def make_id(self, size: int) -> str:
        return self._rng.randbytes(size).hex()

    def run(self, work):
        return self._cluster.run(self.process.spawn(work))

    def kill(self, *, power_loss: bool = False) -> None:
        self._cluster.streams.died(self.process, power_loss=power_loss)
        self.process.kill()
        self.disconnect()

    def disconnect(self) -> None:
        for connection in list(self.connections):
            connection.stop()


@contextmanager
def simulation[W](make_world: Callable[[SimulatedCluster], W], seed: int, settings: RunSettings) -> Iterator[W]:
    with ExitStack() as stack:
        world = make_world(_start(stack, seed, settings))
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
        if type(each) is CoroutineType and each.__qualname__ == "AsyncRun.execute":
            _unwind(each)
    for each in open_consumers():
        _unwind(each.asend(None))
    for each in gc.get_objects():
        if type(each) is CoroutineType and getcoroutinestate(each) == CORO_CREATED:
            each.close()


def open_consumers() -> list[AsyncGeneratorType]:
    return [
        each for each in gc.get_objects() if type(each) is AsyncGeneratorType and each.ag_code is Topics._consume.__code__ and each.ag_frame
    ]


def _unwind(suspended) -> None:
    """Ends a coroutine whose cleanup code awaits. `close` would leave it suspended there, and the rest would run at interpreter exit."""
    with suppress(Exception, CancelledError, GeneratorExit):
        while True:
            suspended.throw(CancelledError())


def _start(stack: ExitStack, seed: int, settings: RunSettings) -> SimulatedCluster:
    stack.enter_context(patch.dict(DIALECTS, sqlite=SimulatedDialect()))
    # The scans repair database failovers, which do not happen here, and they would cost more than the programs.
    stack.enter_context(patch("quorate.transactions.application.core.recovery.SCAN_INTERVAL_S", 600))
    cluster = stack.enter_context(quiet_cluster(seed, settings))
    stack.enter_context(patch("time.time_ns", lambda: EPOCH_MS * MILLISECOND + cluster.loop.now_ns))
    cluster.run_for(3 * SECOND)  # The node creates the groups of its services.
    return cluster
