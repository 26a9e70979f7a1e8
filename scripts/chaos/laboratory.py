"""Shared code of the chaos scripts: a cluster behind a fault proxy, clients that record every call, and the history check.

Each script is a coroutine that receives a Laboratory, injects faults, prints a table and returns the checker's verdict on the recorded
history. `run` does the rest. It attaches to a running cluster (--compose, --data, or --endpoints and --proxy) or starts a new one.

A call whose outcome was not observed is recorded as unknown. However a script ends, a cluster that it did not start is healed, and the
script's keys are removed from it.
"""

import argparse
import asyncio
import secrets
import shlex
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from random import Random

from quorate import BadRequest, Client, QuorateError
from quorate.clock import BootClock
from quorate.cluster.local import NotReady
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.targets import Target
from quorate.cluster.targets.target import READY_S
from quorate.protocols.engines import ENGINES
from quorate.quantiles import quantile
from quorate.tasks import run_to_completion
from quorate.testkit import demo
from quorate.testkit.chaos.execution import on_stop_signals
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.requirements import check_possible
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.chaos.target_options import add_target_options, selected_target
from quorate.testkit.chaos.workloads.leftovers import delete_keys, new_run_id, run_prefix
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Budget, Verdict
from quorate.testkit.closed_loop import LoadDriver, Requests, longest_gap_ms

KEYS = 8
"""The number of keys. Half of the calls go to the first key, and the remaining calls are spread over all keys."""
TIMEOUT_S = 2.0
"""The client timeout. It is longer than an election, so a call can wait for a new leader and still succeed."""
CHECK_S = 60.0
PHASE_HEADING = "PHASE", "CALLS/S", "MEDIAN", "P99", "ERRORS"


@dataclass(slots=True)
class Laboratory:
    """A cluster under test, with a fault injector and a recorder for the client history."""

    cluster: Target
    injector: FaultInjector
    seed: int
    owns_cluster: bool
    prefix: str = field(default_factory=lambda: run_prefix(new_run_id()))
    """The prefix of all keys that the script writes."""
    recorder: Recorder = field(init=False)
    keys: str = field(init=False)
    """The prefix of all keys in the recorded history."""
    driver: LoadDriver = field(init=False)
    """The load driver, which records the start and end time of each call."""

    def __post_init__(self) -> None:
        self.recorder = Recorder(now_ns=BootClock().now_ns, model="kv", seed=self.seed)
        self.keys, self.driver = f"{self.prefix}{secrets.token_hex(4)}/", LoadDriver(QuorateError, error_pause_s=0)

    async def clean_up(self) -> None:
        """Heals the cluster and removes the script's keys."""
        healed = await self.injector.heal()
        if not healed.healed:
            raise NotReady(f"the cluster could not be healed, and keeps the keys under {self.prefix}: {'; '.join(healed.problems)}")
        async with Client(self.cluster.endpoints, timeout=READY_S) as client:
            await delete_keys(client, self.prefix)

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
async def laboratory(options: argparse.Namespace, engine: str, faults: Sequence[str]) -> AsyncIterator[Laboratory]:
    async with AsyncExitStack() as stack:
        target = selected_target(options)
        cluster = target or stack.enter_context(demo.temporary_cluster(engine=options.engine or engine, proxied=True))
        print(f"Target: {target.description if target else 'a new local cluster'} ({cluster.engine})\n", flush=True)
        if options.engine not in (None, cluster.engine):
            raise BadRequest(f"{cluster.description} runs {cluster.engine} instead of {options.engine}; omit --engine")
        check_possible(cluster, map(parse, filter(None, faults)))
        if down := [name for name in cluster.names if not cluster.is_running(name)]:
            raise NotReady(f"these nodes are not running: {', '.join(down)}; run `quorate {shlex.join(cluster.options)} start`")
        await asyncio.to_thread(cluster.wait_ready, *cluster.names)
        lab = Laboratory(cluster, await stack.enter_async_context(FaultInjector(cluster)), options.seed, owns_cluster=target is None)
        try:
            yield lab
        finally:
            if not lab.owns_cluster:
                await run_to_completion(lab.clean_up())


def run(
    about: str,
    program: Callable[[Laboratory, argparse.Namespace], Awaitable[Verdict]],
    *,
    faults: Sequence[str],
    engine: str = "raft",
    **more: float,
) -> None:
    """Parses the arguments, runs `program` and prints the verdict.

    Exits with code 0 if the history is valid, 1 if it is invalid, and 2 if the verdict is unknown. Each keyword argument in `more` adds a
    command-line option with that default value. A target that cannot have all of the `faults` is refused.
    """
    parser = demo.argument_parser(about, **more)
    add_target_options(parser)
    parser.add_argument("--engine", choices=ENGINES, help=f"engine of the cluster that is started if none is selected; default: {engine}")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the faults and the clients")
    options = parser.parse_args()

    async def run_program() -> Verdict:
        task = asyncio.current_task()
        assert task is not None
        on_stop_signals(task.cancel)
        async with laboratory(options, engine, faults) as lab:
            return await program(lab, options)

    verdict = demo.run(run_program(), error_exit_code=64)
    print(f"\n{verdict.answer.value.upper()}: {verdict.reason}", *(finding.why for finding in verdict.findings[:3]), sep="\n")
    sys.exit(verdict.answer.exit_code)
