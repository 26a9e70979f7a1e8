"""The load on live nodes: writes of this package's own, or the workload of a service, each in closed loops."""

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random

from quorate.cluster.client import Client, connect
from quorate.cluster.security.tls.credentials import Credentials
from quorate.errors import QuorateError
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.workload import Workload
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import Recorder

VALUE = b"v" * 100
KEYS = 10_000
WARM_S = 0.3
"""Until the client has its connections, the leader and a session, and batches have reached their size."""
RETRY_S = 0.005
UNLIMITED = 10**9
"""Operations a second that a workload may begin: more than there will be."""


@dataclass(slots=True)
class OperationTimes:
    """The operations of one load that succeeded: when each ended, by `time.perf_counter`, and how long it took."""

    ended: list[float] = field(default_factory=list)
    took_ms: list[float] = field(default_factory=list)

    def add(self, begun: float, ended: float) -> None:
        self.ended.append(ended)
        self.took_ms.append((ended - begun) * 1000)

    def quantile(self, part: float) -> float:
        ranked = sorted(self.took_ms)
        return ranked[min(len(ranked) - 1, int(part * len(ranked)))]


@dataclass(slots=True)
class LoadTimes:
    """Operations that ended within the measured time, and all others."""

    begins: float
    ends: float
    measured: OperationTimes = field(default_factory=OperationTimes)
    others: OperationTimes = field(default_factory=OperationTimes)

    def add(self, begun: float, ended: float) -> None:
        (self.measured if self.begins <= ended < self.ends else self.others).add(begun, ended)


async def write(addresses: Mapping[str, str], in_flight: int, seconds: float, meanwhile: Callable[[], None]) -> LoadTimes:
    """Puts of one client. `meanwhile` runs in a thread during the measured time."""
    async with connect(",".join(addresses.values()), credentials=Credentials()) as client:
        begins = time.perf_counter() + WARM_S
        times = LoadTimes(begins, begins + seconds)
        loops = [asyncio.create_task(_write(client, Random(seed), times)) for seed in range(in_flight)]
        await asyncio.sleep(WARM_S)
        await asyncio.to_thread(meanwhile)
        await asyncio.gather(*loops)
    return times


async def _write(client: Client, rng: Random, times: LoadTimes) -> None:
    while (begun := time.perf_counter()) < times.ends:
        try:
            await client.put(f"compare/{rng.randrange(KEYS):05}", VALUE)
        except QuorateError:
            await asyncio.sleep(RETRY_S)
            continue
        times.add(begun, time.perf_counter())


class _Clock:
    """The time since it was made, as a workload takes it."""

    def __init__(self) -> None:
        self.began = time.perf_counter()

    def now_ns(self) -> int:
        return int((time.perf_counter() - self.began) * 1e9)


async def run_workload(
    kind: type[Workload], addresses: Mapping[str, str], in_flight: int, seconds: float, meanwhile: Callable[[], None]
) -> LoadTimes:
    """The same for a workload with so many clients, of which each has one operation at a time. Its history is kept in memory and not
    checked."""
    clock = _Clock()
    with Recorder(now_ns=clock.now_ns, model=kind.models[0]) as recorder:
        async with kind(Load(clients=in_flight, rate=UNLIMITED), addresses, recorder, clock, 0) as workload:
            workload.start()
            await asyncio.sleep(WARM_S)
            begins = time.perf_counter()
            times = LoadTimes(begins, begins + seconds)
            await asyncio.to_thread(meanwhile)
            await asyncio.sleep(times.ends - time.perf_counter())
            workload.check()
            await workload.stop()
    for operation in workload.meter:
        if operation.outcome is Outcome.OK:
            times.add(clock.began + operation.called_ms / 1000, clock.began + operation.returned_ms / 1000)
    return times
