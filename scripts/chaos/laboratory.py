"""Shared code of the chaos scripts: a cluster behind a fault proxy, clients that record every call, and the history check.

Each script is a coroutine that receives a Laboratory, injects faults, prints a table and returns the checker's verdict on the recorded
history. `run` does the rest. It attaches to a running cluster (`quorate up --proxy --data DIR`, then `--data DIR`) or starts a new one.

A call whose outcome was not observed is recorded as unknown. The cluster is always healed before the script exits.
"""

import argparse
import asyncio
import secrets
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random

from quorate import Client, QuorateError
from quorate.clock import BootClock
from quorate.cluster.local import LocalCluster, NotReady
from quorate.cluster.local.cluster import READY_S
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.protocols.engines import ENGINES
from quorate.quantiles import quantile
from quorate.testkit import demo
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.links import control_address
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Budget, Verdict
from quorate.testkit.closed_loop import Driver, Requests, longest_gap_ms

KEYS = 8
"""The number of keys. Half of the calls go to the first key, and the remaining calls are spread over all keys."""
TIMEOUT_S = 2.0
"""The client timeout. It is longer than an election, so a call can wait for a new leader and still succeed."""
CHECK_S = 60.0
PHASE_HEADING = "PHASE", "CALLS/S", "MEDIAN", "P99", "ERRORS"


@dataclass(slots=True)
class Laboratory:
    """A cluster under test, with a fault injector and a recorder for the client history."""

    cluster: LocalCluster
    injector: FaultInjector
    seed: int
    recorder: Recorder = field(init=False)
    keys: str = field(init=False)
    """The prefix of all keys in the recorded history. Each recording has its own prefix, so clients never read a value from an earlier
    recording.
    """
    driver: Driver = field(init=False)
    """The load driver, which records the start and end time of each call."""

    def __post_init__(self) -> None:
        self.reset_recording()

    def reset_recording(self) -> None:
        """Discards the recorded history and starts a new recording."""
        self.recorder = Recorder(now_ns=BootClock().now_ns, model="kv", seed=self.seed)
        self.keys, self.driver = f"chaos/{secrets.token_hex(4)}/", Driver(QuorateError, error_pause_s=0)

    def address(self, *names: str) -> str:
        """Returns the endpoints for a client that should connect only to the given nodes."""
        return ",".join(self.cluster.client_address(name) for name in names)

    async def leader(self, other_than: str = "") -> str:
        return await asyncio.to_thread(self.cluster.wait_leader, other_than=other_than)

    async def wait_converged(self) -> None:
        """Waits until all nodes report the same leader.

        After a partition heals, the formerly isolated leader can briefly continue to act as the leader.
        """
        deadline_s = time.monotonic() + READY_S
        while True:
            statuses = await asyncio.to_thread(self.cluster.statuses)
            leaders = {name: status.groups[DEFAULT_GROUP].leader if status else "" for name, status in statuses.items()}
            if len(set(leaders.values())) == 1 and all(leaders.values()):
                return
            if time.monotonic() > deadline_s:
                raise NotReady(f"the nodes did not agree on a leader within {READY_S:g} s; the leader according to each node: {leaders}")
            await asyncio.sleep(0.05)

    @asynccontextmanager
    async def load(self, clients: int = 8) -> AsyncIterator[None]:
        """Runs concurrent read/write loops for the duration of the `async with` block. `clients` is the number of loops, and each loop has
        one call in flight.
        """
        async with Client(self.cluster.endpoints, timeout=TIMEOUT_S) as client:
            loops = [self.driver.repeat(self._calls(RecordedClient(client, self.recorder), number)) for number in range(clients)]
            async with self.driver.running(loops):
                yield

    def _calls(self, client: RecordedClient, number: int) -> Requests:
        rng, values = Random(f"{self.seed}/{number}"), count(1)
        while True:
            key = f"{self.keys}{rng.choice((0, rng.randrange(KEYS)))}"
            yield client.get(key) if rng.random() < 0.5 else client.put(key, f"{number}-{next(values)}")

    def call_count(self) -> int:
        return sum(1 for _ in self.driver.spans()) + self.driver.errors.total()

    def gap_ms(self, since_s: float) -> float:
        """Returns the longest interval without a response since `since_s`, which is a `time.perf_counter` value.

        The first interval starts at the last response before `since_s`.
        """
        answers = [ended for _, ended in self.driver.spans()]
        before = max((at for at in answers if at <= since_s), default=since_s)
        return longest_gap_ms([before, *answers], since_s, max([since_s, *answers]))

    async def phase(self, fault: str, seconds: float) -> tuple[tuple[str, ...], Mapping[str, int]]:
        """Injects a fault and measures the load for the given number of seconds. If `fault` is empty, no fault is injected.

        Returns a pair: a table row that matches `PHASE_HEADING`, and counts of the fault's effects, such as delayed frames.
        """
        errors_before = self.driver.errors.total()
        self.driver.begin_measuring()
        active = await self.injector.begin(parse(fault), seed=self.seed) if fault else None
        await asyncio.sleep(seconds)
        self.driver.end_measuring()
        unanswered, took = self.driver.errors.total() - errors_before, self.driver.latencies_ms()
        if active:
            await self.injector.end(active)
        latencies = (f"{quantile(took, fraction):,.1f} ms" if took else "-" for fraction in (0.5, 0.99))
        return (fault or "no fault", f"{self.driver.rate():,.0f}", *latencies, f"{unanswered:,}"), active.touched if active else {}

    def verdict(self) -> Verdict:
        """Checks the recorded history for linearizability. Call this only after the clients have stopped."""
        return check(self.recorder.history(), "kv", Budget(CHECK_S))


@asynccontextmanager
async def laboratory(options: argparse.Namespace) -> AsyncIterator[Laboratory]:
    async with AsyncExitStack() as stack:
        if options.data is not None:
            cluster = LocalCluster.open(options.data, attached=False)
        else:
            cluster = stack.enter_context(demo.temporary_cluster(engine=options.engine, proxied=True))
        control_address(cluster.record)  # This raises if the cluster has no fault proxy, which fault injection requires.
        await asyncio.to_thread(cluster.wait_ready)
        injector = await stack.enter_async_context(FaultInjector(cluster))
        try:
            yield Laboratory(cluster, injector, options.seed)
        finally:
            if options.data is not None:
                await injector.heal()


def run(
    about: str, program: Callable[[Laboratory, argparse.Namespace], Awaitable[Verdict]], *, engine: str = "raft", **more: float
) -> None:
    """Parses the arguments, runs `program` and prints the verdict.

    Exits with code 0 if the history is valid, 1 if it is invalid, and 2 if the verdict is unknown. Each keyword argument in `more` adds a
    command-line option with that default value.
    """
    parser = demo.argument_parser(about, **more)
    parser.add_argument(
        "--data", type=Path, metavar="DIR", help="directory of a cluster started with quorate up --proxy; default: start a new cluster"
    )
    parser.add_argument("--engine", default=engine, choices=ENGINES, help="engine of the new cluster")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the faults and the clients")
    options = parser.parse_args()

    async def run_program() -> Verdict:
        async with laboratory(options) as lab:
            return await program(lab, options)

    verdict = demo.run(run_program(), error_exit_code=64)
    print(f"\n{verdict.answer.value.upper()}: {verdict.reason}", *(finding.why for finding in verdict.findings[:3]), sep="\n")
    sys.exit(verdict.answer.exit_code)
