"""What the programs of this folder share: a cluster behind a fault proxy, clients whose every call is written down, and the verdict.

A program is a coroutine that is given a Laboratory, breaks things, prints a table and returns what the checker says of all that its
clients were told; `run` does the rest. It takes a cluster that runs (`quorate up --proxy --data DIR`, then `--data DIR`), or starts one.

The rules: a call's outcome that was not learnt stays unknown; whatever happens, the cluster is healed before it is left.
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
"""Half of the calls meet at the first of them; the others spread over all."""
TIMEOUT_S = 2.0
"""Longer than an election takes, so that a client that waits for one is answered."""
CHECK_S = 60.0
PHASE_HEADING = "PHASE", "CALLS/S", "MEDIAN", "99 %", "UNANSWERED"


@dataclass(slots=True)
class Laboratory:
    """`injector` breaks and mends, `recorder` writes down."""

    cluster: LocalCluster
    injector: FaultInjector
    seed: int
    recorder: Recorder = field(init=False)
    keys: str = field(init=False)
    """How all keys of the recording begin: nobody else's, so that nothing is read that nobody wrote."""
    driver: Driver = field(init=False)
    """Has the times of the calls."""

    def __post_init__(self) -> None:
        self.record_anew()

    def record_anew(self) -> None:
        """Forget what was written down so far."""
        self.recorder = Recorder(now_ns=BootClock().now_ns, model="kv", seed=self.seed)
        self.keys, self.driver = f"chaos/{secrets.token_hex(4)}/", Driver(QuorateError, error_pause_s=0)

    def address(self, *names: str) -> str:
        """For a client that is to reach these nodes alone."""
        return ",".join(self.cluster.client_address(name) for name in names)

    async def leader(self, other_than: str = "") -> str:
        return await asyncio.to_thread(self.cluster.wait_leader, other_than=other_than)

    async def reunite(self) -> None:
        """Until all nodes name one leader: one that was cut off may believe in itself for a moment after the cut ends, and answer so."""
        deadline_s = time.monotonic() + READY_S
        while True:
            said = await asyncio.to_thread(self.cluster.statuses)
            leaders = {name: status.groups[DEFAULT_GROUP].leader if status else "" for name, status in said.items()}
            if len(set(leaders.values())) == 1 and all(leaders.values()):
                return
            if time.monotonic() > deadline_s:
                raise NotReady(f"no common leader after {READY_S:g} s: {leaders}")
            await asyncio.sleep(0.05)

    @asynccontextmanager
    async def load(self, clients: int = 8) -> AsyncIterator[None]:
        """Lets that many clients read and write during the block, one call each at a time."""
        async with Client(self.cluster.endpoints, timeout=TIMEOUT_S) as client:
            loops = [self.driver.repeat(self._calls(RecordedClient(client, self.recorder), number)) for number in range(clients)]
            async with self.driver.running(loops):
                yield

    def _calls(self, client: RecordedClient, number: int) -> Requests:
        dice, values = Random(f"{self.seed}/{number}"), count(1)
        while True:
            key = f"{self.keys}{dice.choice((0, dice.randrange(KEYS)))}"
            yield client.get(key) if dice.random() < 0.5 else client.put(key, f"{number}-{next(values)}")

    def call_count(self) -> int:
        return sum(1 for _ in self.driver.spans()) + self.driver.errors.total()

    def gap_ms(self, since_s: float) -> float:
        """Returns the longest time without any answer, from the last answer before `since_s` (of time.perf_counter) on."""
        answers = [ended for _, ended in self.driver.spans()]
        before = max((at for at in answers if at <= since_s), default=since_s)
        return longest_gap_ms([before, *answers], since_s, max([since_s, *answers]))

    async def phase(self, fault: str, seconds: float) -> tuple[tuple[str, ...], Mapping[str, int]]:
        """Measures the load under a fault, or under none if it is empty. Returns a row for PHASE_HEADING and what the fault touched."""
        errors_before = self.driver.errors.total()
        self.driver.begin_measuring()
        active = await self.injector.begin(parse(fault), seed=self.seed) if fault else None
        await asyncio.sleep(seconds)
        self.driver.end_measuring()
        unanswered, took = self.driver.errors.total() - errors_before, self.driver.latencies_ms()
        if active:
            await self.injector.end(active)
        latencies = (f"{quantile(took, fraction):,.1f} ms" if took else "-" for fraction in (0.5, 0.99))
        return (fault or "calm", f"{self.driver.rate():,.0f}", *latencies, f"{unanswered:,}"), active.touched if active else {}

    def verdict(self) -> Verdict:
        """Of everything that clients were told; to be asked when they are gone."""
        return check(self.recorder.history(), "kv", Budget(CHECK_S))


@asynccontextmanager
async def laboratory(options: argparse.Namespace) -> AsyncIterator[Laboratory]:
    async with AsyncExitStack() as leaving:
        if options.data is not None:
            cluster = LocalCluster.open(options.data, attached=False)
        else:
            cluster = leaving.enter_context(demo.temporary_cluster(engine=options.engine, proxied=True))
        control_address(cluster.record)  # it must have one, or nothing can be broken
        await asyncio.to_thread(cluster.wait_ready)
        injector = await leaving.enter_async_context(FaultInjector(cluster))
        try:
            yield Laboratory(cluster, injector, options.seed)
        finally:
            if options.data is not None:
                await injector.heal()


def run(
    about: str, program: Callable[[Laboratory, argparse.Namespace], Awaitable[Verdict]], *, engine: str = "raft", **more: float
) -> None:
    """Parse, run, tell the verdict, and end with its exit code: 0 valid, 1 invalid, 2 unknown. `more`: options with their defaults."""
    parser = demo.argument_parser(about, **more)
    parser.add_argument("--data", type=Path, metavar="DIR", help="a cluster that runs: quorate up --proxy --data DIR; default: start one")
    parser.add_argument("--engine", default=engine, choices=ENGINES, help="of the cluster that is started")
    parser.add_argument("--seed", type=int, default=1, help="of faults and clients")
    options = parser.parse_args()

    async def all_of_it() -> Verdict:
        async with laboratory(options) as lab:
            return await program(lab, options)

    verdict = demo.run(all_of_it(), error_exit_code=64)
    print(f"\n{verdict.answer.value.upper()}: {verdict.reason}", *(finding.why for finding in verdict.findings[:3]), sep="\n")
    sys.exit(verdict.answer.exit_code)
