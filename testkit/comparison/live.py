"""Measurements on live nodes: three processes per engine, with the real client running in this process.

The measurements are repeated in several rounds. A round measures one load level on every engine before it moves to the next level.
Throughput ratios are computed within a round, so that noise affects all engines equally. An engine that fails is excluded from later
measurements, and the results give the reason.
"""

import re
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import uvloop

from quorate.clock import perf_counter, sleep_blocking
from quorate.cluster.local import LocalCluster
from quorate.errors import QuorateError, Unavailable
from quorate.quantiles import quantile
from quorate.testkit.chaos.workloads.workload import Workload
from quorate.testkit.closed_loop import LoadDriver, longest_gap_ms
from quorate.testkit.comparison.engines import REFERENCE, fails_over_automatically
from quorate.testkit.comparison.load import WARM_S, run_workload, write
from quorate.testkit.comparison.measurements import of, ratios
from quorate.testkit.comparison.results import Results
from quorate.testkit.comparison.simulated import MANUAL_FAILOVER
from quorate.testkit.engine_simulator.measuring.commits import IN_FLIGHT

WRITERS = 4
"""The number of operations that are kept in flight during a failover trial, in which the leader is killed."""
BEFORE_KILL_S = 0.5
AFTER_KILL_S = 2.0
"""How long the load continues after the leader is killed (two election timeouts). If an engine has not recovered by then, this value is
recorded as its failover time.
"""
FAILOVER_S = BEFORE_KILL_S + AFTER_KILL_S + 2.0
"""The estimated duration of a failover trial, including the restart of the killed node."""
START_S = 3.0
HTTP_S = 30.0
"""The timeout for a node's metrics. The first request waits until the node has imported its HTTP libraries."""
COUNTERS = {
    "messages": "quorate_peer_messages_sent_total",
    "bytes": "quorate_peer_sent_bytes_total",
    "fsyncs": "quorate_log_syncs_total",
    "log": "quorate_log_written_bytes_total",
}

ShowProgress = Callable[[float, str], None]


@dataclass(frozen=True, slots=True)
class Plan:
    """How long each live measurement lasts and how often it is repeated."""

    seconds: float
    """The duration of each load level on each engine."""
    rounds: int
    trials: int
    workload: type[Workload] | None = None
    """A workload to run instead of plain writes."""

    def takes_s(self, engines: int) -> float:
        """Returns the estimated duration of the plan."""
        rounds = self.rounds * len(IN_FLIGHT) * (WARM_S + self.seconds)
        return engines * (START_S + rounds + self.trials * FAILOVER_S)


def counters(cluster: LocalCluster) -> dict[str, float]:
    """Returns the value of each of the COUNTERS, summed over all nodes."""
    sums = dict.fromkeys(COUNTERS, 0.0)
    for name in cluster.names:
        try:
            with urllib.request.urlopen(f"http://{cluster.http_address(name)}/metrics", timeout=HTTP_S) as answer:
                text = answer.read().decode()
        except OSError as error:
            raise Unavailable(f"cannot read the metrics of {name}: {error}") from None
        for key, metric in COUNTERS.items():
            sums[key] += sum(float(value) for value in re.findall(rf"^{metric}(?:{{[^}}]*}})? (\S+)$", text, re.MULTILINE))
    return sums


def figures(load: LoadDriver, before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    """Returns the throughput, latency and cost per operation at one load level.

    The nodes' counters include the warm-up period, so the operations of that period are also counted when the cost per operation is
    computed.
    """
    latencies_ms, operations = load.latencies_ms(), sum(1 for _ in load.spans())
    costs = {key: (after[key] - before[key]) / operations for key in before}
    return {"rate": load.rate(), "p50": quantile(latencies_ms, 0.5), "p99": quantile(latencies_ms, 0.99), **costs}


class LiveMeasurement:
    """Runs one live cluster per engine and collects the samples that are measured on each cluster."""

    def __init__(self, engines: tuple[str, ...], plan: Plan, results: Results, show: ShowProgress) -> None:
        self._plan = plan
        self._results = results
        self._show = show
        self._engines = engines
        self._clusters: dict[str, LocalCluster] = {}
        self._samples: dict[tuple[str, str], list[float]] = {}
        """The samples, by row and engine."""
        self._done_s = 0.0
        self._rows = "live" if plan.workload is None else "workload"
        """The prefix for the keys of the result rows."""

    def run(self) -> None:
        with ExitStack() as stack:
            settings = self._plan.workload.settings if self._plan.workload is not None else {}
            etcd = self._plan.workload is not None and self._plan.workload.uses_etcd_port
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="quorate-compare.")))
            for engine in self._engines:
                self._step(f"starting {engine}", START_S)
                with self._leave_out_on_error(engine):
                    cluster = stack.enter_context(LocalCluster.create(folder / engine, engine=engine, settings=settings, etcd=etcd))
                    cluster.start()
                    cluster.wait_ready()
                    self._clusters[engine] = cluster
            for round_ in range(self._plan.rounds):
                self._round(round_)
            for trial in range(self._plan.trials):
                for engine in list(self._clusters):
                    self._step(f"trial {trial + 1}: killing the leader of {engine}", FAILOVER_S)
                    if fails_over_automatically(engine):
                        with self._leave_out_on_error(engine):
                            self._fail_over(engine)
        self._put()

    @contextmanager
    def _leave_out_on_error(self, engine: str) -> Iterator[None]:
        """Returns a context manager that excludes the engine from further measurements if the `with` block raises an error. The reason is
        recorded in the results.
        """
        try:
            yield
        except (QuorateError, OSError) as error:
            self._clusters.pop(engine, None)
            self._results.missing.append((f"remaining live measurements of {engine}", str(error)))

    def _step(self, words: str, takes_s: float) -> None:
        self._show(self._done_s, words)
        self._done_s += takes_s

    def _round(self, round_: int) -> None:
        """Measures every load level on every engine. Each round starts with a different engine."""
        for in_flight in IN_FLIGHT:
            engines = list(self._clusters)
            turn = round_ % max(len(engines), 1)
            for engine in engines[turn:] + engines[:turn]:
                self._step(f"round {round_ + 1}: {in_flight} in flight, {engine}", WARM_S + self._plan.seconds)
                with self._leave_out_on_error(engine):
                    self._measure_load(engine, in_flight)

    def _measure_load(self, engine: str, in_flight: int) -> None:
        cluster, seconds = self._clusters[engine], self._plan.seconds
        before = counters(cluster)
        load = self._load(cluster, in_flight, seconds)
        after = counters(cluster)
        if not load.rate():
            raise QuorateError(
                f"cannot measure the {engine} engine: no operation succeeded within {seconds:g} s at a concurrency of {in_flight}"
            )
        for key, figure in figures(load, before, after).items():
            self._add_sample(f"{self._rows}.{key}.{in_flight}", engine, figure)

    def _load(self, cluster: LocalCluster, in_flight: int, seconds: float, meanwhile: Callable[[], None] = lambda: None) -> LoadDriver:
        workload = self._plan.workload
        address_of = cluster.etcd_address if workload is not None and workload.uses_etcd_port else cluster.client_address
        addresses = {name: address_of(name) for name in cluster.names}
        if workload is None:
            return uvloop.run(write(addresses, in_flight, seconds, meanwhile))
        return uvloop.run(run_workload(workload, addresses, in_flight, seconds, meanwhile))

    def _fail_over(self, engine: str) -> None:
        cluster = self._clusters[engine]
        leader = cluster.wait_leader()
        killed = 0.0

        def kill() -> None:
            nonlocal killed
            sleep_blocking(BEFORE_KILL_S)
            killed = perf_counter()
            cluster.kill(leader)

        load = self._load(cluster, WRITERS, BEFORE_KILL_S + AFTER_KILL_S, kill)
        successes = (ended for _, ended in load.spans())
        self._add_sample(f"{self._rows}.gap", engine, longest_gap_ms(successes, killed, killed + AFTER_KILL_S))
        cluster.start(leader)
        cluster.wait_ready()

    def _add_sample(self, key: str, engine: str, sample: float) -> None:
        self._samples.setdefault((key, engine), []).append(sample)

    def _put(self) -> None:
        results = self._results
        for (key, engine), samples in self._samples.items():
            results.put(key, engine, of(samples))
        for engine in self._engines:
            if not fails_over_automatically(engine):
                results.put(f"{self._rows}.gap", engine, MANUAL_FAILOVER)
            for in_flight in IN_FLIGHT:
                ours, raft = (results.measurement(f"{self._rows}.rate.{in_flight}", name) for name in (engine, REFERENCE))
                if ours is not None and raft is not None and engine != REFERENCE and len(ours.samples) == len(raft.samples):
                    results.put(f"{self._rows}.ratio.{in_flight}", engine, ratios(ours, raft))


def measure(engines: tuple[str, ...], plan: Plan, results: Results, show: ShowProgress) -> None:
    """Starts a cluster for each engine, measures the clusters one at a time, and stops them."""
    LiveMeasurement(engines, plan, results, show).run()
