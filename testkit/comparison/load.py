"""Closed-loop load for live nodes: either plain writes or the workload of a service."""

import asyncio
from collections.abc import Callable, Mapping
from random import Random

from quorate.clock import perf_counter
from quorate.cluster.client import connect
from quorate.cluster.security.tls.credentials import Credentials
from quorate.errors import QuorateError
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.workload import Workload
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.closed_loop import LoadDriver

VALUE = b"v" * 100
KEYS = 10_000
WARM_S = 0.3
"""The warm-up time. During the warm-up, the client connects, finds the leader and opens a session, and batch sizes stabilize."""
RETRY_S = 0.005
UNLIMITED = 10**9
"""A rate limit, in operations per second, that is too high for any workload to reach."""


async def write(addresses: Mapping[str, str], in_flight: int, seconds: float, meanwhile: Callable[[], None]) -> LoadDriver:
    """Measures `put` requests from one client. A callback (`meanwhile`) runs in a separate thread during the measurement."""
    driver, rng = LoadDriver(QuorateError, error_pause_s=RETRY_S), Random(0)
    async with connect(",".join(addresses.values()), credentials=Credentials()) as client:
        puts = iter(lambda: client.put(f"compare/{rng.randrange(KEYS):05}", VALUE), None)
        async with driver.running(driver.repeat(puts) for _ in range(in_flight)):
            await _measure(driver, seconds, meanwhile)
    return driver


async def _measure(driver: LoadDriver, seconds: float, meanwhile: Callable[[], None]) -> None:
    await asyncio.sleep(WARM_S)
    driver.begin_measuring()
    await asyncio.gather(asyncio.to_thread(meanwhile), asyncio.sleep(seconds))
    driver.end_measuring()


class _Clock:
    """A clock for workloads. It returns the time that has elapsed since the clock was created."""

    def __init__(self) -> None:
        self.began = perf_counter()

    def now_ns(self) -> int:
        return int((perf_counter() - self.began) * 1e9)


async def run_workload(
    kind: type[Workload], addresses: Mapping[str, str], in_flight: int, seconds: float, meanwhile: Callable[[], None]
) -> LoadDriver:
    """Measures a workload with concurrent clients, each of which runs one operation at a time.

    `in_flight` is the number of clients. The history is kept in memory and is not checked.
    """
    driver, clock = LoadDriver(), _Clock()
    with Recorder(now_ns=clock.now_ns, model=kind.models[0]) as recorder:
        async with kind(Load(clients=in_flight, rate=UNLIMITED), addresses, recorder, clock, 0) as workload:
            workload.start()
            await _measure(driver, seconds, meanwhile)
            workload.check()
            await workload.stop()
    succeeded = (each for each in workload.meter if each.outcome is Outcome.OK)
    driver.recorded.append([(clock.began + each.called_ms / 1000, clock.began + each.returned_ms / 1000) for each in succeeded])
    return driver
