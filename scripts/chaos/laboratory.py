"""Shared code of the chaos scripts: a cluster behind a fault proxy, clients that record every call, and the history check.

Each script is a coroutine that receives a Laboratory, injects faults, prints and explains a table, and returns the checker's verdict on
the recorded history. `run` does the rest. It attaches to a running cluster (--compose, --data, or --endpoints and --proxy) or starts one.

A call whose outcome was not observed is recorded as unknown. A script whose faults did not last, or that met a foreign fault, is
inconclusive unless its history is invalid. However a script ends, it heals its own faults and removes its keys from a cluster that it did
not start.
"""

import argparse
import asyncio
import secrets
import shlex
import sys
import textwrap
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
from quorate.testkit.chaos.fault_plan import TTL_MARGIN_S
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.requirements import check_possible
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.chaos.target_options import add_target_options, selected_target
from quorate.testkit.chaos.workloads.leftovers import delete_keys, new_run_id, run_prefix
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.testkit.closed_loop import LoadDriver, Requests, longest_gap_ms
from quorate.text import counted

KEYS = 8
"""The number of keys. Half of the calls go to the first key, and the remaining calls are spread over all keys."""
TIMEOUT_S = 2.0
"""The client timeout. It is longer than an election, so a call can wait for a new leader and still succeed."""
CHECK_S = 60.0
WIDTH = 100
"""The width of explanations, in characters."""
WARM_UP_S = 1.0
"""How long the load runs before the baseline is measured, so that connecting is not part of it."""
LINEARIZABLE = (
    "Last, a checker decides whether the history of all calls is linearizable. A lost write or a stale read would make it invalid."
)


@dataclass(frozen=True, slots=True)
class Phase:
    """The load's performance under one fault, or under none if `fault` is empty."""

    fault: str
    rate: float
    latencies_ms: Sequence[float]
    error_count: int
    touched: Mapping[str, int]

    def latency(self, fraction: float) -> str:
        return f"{quantile(self.latencies_ms, fraction):,.1f} ms" if self.latencies_ms else "-"

    def share(self, baseline: Phase) -> str:
        return f"{self.rate / baseline.rate:.0%}" if baseline.rate else "-"

    def row(self, baseline: Phase) -> tuple[str, ...]:
        affected = ", ".join(f"{count:,} {name.removeprefix('frames ')}" for name, count in self.touched.items() if count)
        speed = f"{self.rate:,.0f}", self.share(baseline), self.latency(0.5), self.latency(0.99)
        return self.fault or "no fault", *speed, f"{self.error_count:,}", affected or "none"


@dataclass(slots=True)
class Laboratory:
    """A cluster under test, with a fault injector and a recorder for the client history."""

    cluster: Target
    injector: FaultInjector
    seed: int
    owns_cluster: bool
    prefix: str = field(default_factory=lambda: run_prefix(new_run_id()))
    """The prefix of all keys that the script writes."""
    interference: list[str] = field(default_factory=list)
    """A sentence for each foreign fault, and for each of the script's faults that something else ended."""
    checked: Verdict | None = None
    """The verdict on the history, once it has been checked."""
    recorder: Recorder = field(init=False)
    keys: str = field(init=False)
    """The prefix of all keys in the recorded history."""
    driver: LoadDriver = field(init=False)
    """The load driver, which records the start and end time of each call."""

    def __post_init__(self) -> None:
        self.recorder = Recorder(now_ns=BootClock().now_ns, model="kv", seed=self.seed)
        self.keys, self.driver = f"{self.prefix}{secrets.token_hex(4)}/", LoadDriver(QuorateError, error_pause_s=0)

    async def clean_up(self) -> None:
        """Heals the script's own faults and removes its keys."""
        healed = await self.injector.heal(own_only=True)
        problems = "; ".join(healed.problems)
        try:
            async with Client(self.cluster.endpoints, timeout=READY_S) as client:
                await delete_keys(client, self.prefix)
        except QuorateError as error:
            raise NotReady(f"the cluster keeps the keys under {self.prefix}: {problems or error.message}") from None
        if problems and not self.injector._ledger.active_foreign:
            raise NotReady(f"the cluster could not be healed: {problems}")
        if problems:
            print(f"\nThe cluster is not healthy: {problems}.", file=sys.stderr)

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

    async def compare(self, faults: Sequence[str], seconds: float) -> None:
        """Measures the load without faults, under each fault, and without faults again. Prints a table and its summary."""
        async with self.load():
            await asyncio.sleep(WARM_UP_S)
            baseline, *others = phases = [await self._phase(fault, seconds) for fault in ("", *faults, "")]
        table(("PHASE", "CALLS/S", "VS. FIRST", "MEDIAN", "P99", "ERRORS", "AFFECTED FRAMES"), *(each.row(baseline) for each in phases))
        worst = min(others[:-1], key=lambda each: each.rate)
        explain(
            "The first row is the baseline. The last row repeats it, and shows how much the figures vary without any fault. "
            f"The slowest fault was `{worst.fault}`: throughput was "
            f"{worst.share(baseline)} of the baseline, and the median call took {worst.latency(0.5)} instead of {baseline.latency(0.5)}. "
            f"In all, {counted(sum(each.error_count for each in phases), 'call')} failed or timed out."
        )

    async def _phase(self, fault: str, seconds: float) -> Phase:
        active = await self.injector.begin(parse(fault), ttl_s=seconds + TTL_MARGIN_S, seed=self.seed) if fault else None
        errors_before = self.driver.errors.total()
        self.driver.begin_measuring()
        await asyncio.sleep(seconds)
        self.driver.end_measuring()
        measured = self.driver.rate(), self.driver.latencies_ms(), self.driver.errors.total() - errors_before
        return Phase(fault, *measured, (await self.injector.end(active)).touched if active else {})

    def verdict(self) -> Verdict:
        """Checks the recorded history for linearizability. Call this only after the clients have stopped."""
        self.checked = check(self.recorder.history(), "kv", Budget(CHECK_S))
        return self.checked

    def note_interference(self, sentence: str) -> None:
        self.interference.append(sentence)
        print(f"warning: {sentence}", file=sys.stderr, flush=True)

    async def perform(self, program: Awaitable[Verdict]) -> tuple[int, list[str]]:
        """Awaits a script, and returns its exit code and its last lines."""
        verdict = None
        try:
            verdict = await program
        except QuorateError:
            if not self.interference:
                raise
        if self.interference:
            # Only the history is judged, because a script's other expectations assume that exactly its own faults were in force.
            verdict = self.checked if self.checked and self.checked.answer is Validity.INVALID else None
        if verdict is None:
            heading = "INCONCLUSIVE: The faults were not those that this script describes, so disregard its results."
            return Validity.UNKNOWN.exit_code, [heading, *self.interference]
        findings = (finding.why for finding in verdict.findings[:3])
        return verdict.answer.exit_code, [f"{verdict.answer.value.upper()}: {verdict.reason}", *findings, *self.interference]


def explain(text: str) -> None:
    """Prints a paragraph that says what is about to happen, or what a table shows."""
    print(f"\n{textwrap.fill(text, WIDTH, break_long_words=False, break_on_hyphens=False)}", flush=True)


def table(*rows: Sequence[str]) -> None:
    print()
    demo.table(*rows)


@asynccontextmanager
async def laboratory(options: argparse.Namespace, engine: str, faults: Sequence[str]) -> AsyncIterator[Laboratory]:
    async with AsyncExitStack() as stack:
        target = selected_target(options)
        cluster = target or stack.enter_context(demo.temporary_cluster(engine=options.engine or engine, proxied=True))
        print(f"Target: {target.description if target else 'a new local cluster'} ({cluster.engine})", flush=True)
        if options.engine not in (None, cluster.engine):
            raise BadRequest(f"{cluster.description} runs {cluster.engine} instead of {options.engine}; omit --engine")
        check_possible(cluster, map(parse, faults))
        if down := [name for name in cluster.names if not cluster.is_running(name)]:
            raise NotReady(f"these nodes are not running: {', '.join(down)}; run `quorate {shlex.join(cluster.options)} start`")
        lab = Laboratory(cluster, await stack.enter_async_context(FaultInjector(cluster)), options.seed, owns_cluster=target is None)
        await stack.enter_async_context(lab.injector.watching(lab.note_interference))
        if active := "; ".join(each.text for each in lab.injector._ledger.active_foreign):
            raise NotReady(f"faults are already active: {active}; run `quorate {shlex.join(cluster.options)} chaos heal` to end them")
        await asyncio.to_thread(cluster.wait_ready, *cluster.names)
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

    Exits with code 0 if the history is valid, 1 if it is invalid, and 2 if the verdict is unknown or inconclusive. Each keyword argument in
    `more` adds a command-line option with that default value. A target that cannot have all of the `faults` is refused.
    """
    parser = demo.argument_parser(about, **more)
    add_target_options(parser)
    parser.add_argument("--engine", choices=ENGINES, help=f"engine of the cluster that is started if none is selected; default: {engine}")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the faults and the clients")
    options = parser.parse_args()

    async def run_program() -> int:
        task = asyncio.current_task()
        assert task is not None
        on_stop_signals(task.cancel)
        async with laboratory(options, engine, faults) as lab:
            exit_code, lines = await lab.perform(program(lab, options))
            print("", *lines, sep="\n", flush=True)
            return exit_code

    sys.exit(demo.run(run_program(), error_exit_code=64))
