"""The measurements in the simulator, divided into independent steps that run in parallel on all CPU cores.

The result of a step depends only on its engine and its seeds, so neither the order of the steps nor the number of workers affects the
results.
"""

import gc
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from quorate.cluster.config.settings import TICK_MS
from quorate.platforms import usable_core_count
from quorate.testkit.comparison.engines import (
    REFERENCE,
    SimulatedEngine,
    election_cluster,
    fails_over_automatically,
    paxos_bytes,
    simulated_engine,
    wire_bytes,
)
from quorate.testkit.comparison.measurements import SAMPLES_MIN, Cell, exact, of
from quorate.testkit.comparison.results import (
    CLUSTER_SIZES,
    LAG_NODES,
    LEADER_ISOLATED,
    PAXOS,
    REFERENCES,
    SPLIT_BRAIN_NODES,
    TEXTBOOK,
    TEXTBOOK_LAG_MAX,
    Results,
    shape_key,
)
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.measuring.agreement import measure_failover, measure_split_brain
from quorate.testkit.engine_simulator.measuring.basic import basic
from quorate.testkit.engine_simulator.measuring.catchup import LAG, catch_up
from quorate.testkit.engine_simulator.measuring.commits import IN_FLIGHT, Cost, batched, contended, idle, read_after_write, single_request
from quorate.testkit.engine_simulator.measuring.elections import Election, crash, crash_with_lag
from quorate.testkit.engine_simulator.measuring.harness import MeasurementError
from quorate.testkit.engine_simulator.measuring.loops import write_at_all_nodes
from quorate.testkit.engine_simulator.measuring.partitions import SHAPES, measure_partition
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.worker_pool import WorkerPool

MANUAL_FAILOVER = "by hand"
COUNT_SEED = 1
"""The seed for measurements whose result does not depend on the seed, such as the number of messages per write."""

GC_THRESHOLDS = (100_000, 50, 1_000)
"""The garbage collector thresholds in worker processes. They are high because a simulated cluster's objects stay in use throughout a
measurement, so a collection during the measurement would free nothing.
"""
ShowProgress = Callable[[float, str], None]
"""A progress callback that receives the amount of work done and a short description."""

Cells = dict[str, Cell]
"""The cells of one engine, by row key."""


@dataclass(frozen=True, slots=True)
class Effort:
    """The size of a simulated comparison, given as the number of seeds for each kind of measurement. More expensive measurements get fewer
    seeds.
    """

    seeds: int
    lags: tuple[int, ...]
    heavy_lag: int = 10_000
    """The follower lag, in entries, from which a measurement counts as expensive. Such measurements use at most `heavy_seeds_max` seeds."""
    lag_seeds_max: int = 20
    shape_seeds_max: int = 5
    heavy_seeds_max: int = 3
    crowd_seeds_max: int = 15
    """The maximum number of seeds for the largest cluster in `CLUSTER_SIZES`, in which a ZAB election takes thousands of messages."""
    catch_up_lag: int = LAG

    def lag_seeds(self, lag: int) -> range:
        return range(min(self.seeds, self.heavy_seeds_max if lag >= self.heavy_lag else self.lag_seeds_max))


@dataclass(frozen=True, slots=True)
class Trial:
    """One measurement of one engine. A step can be sent to another process."""

    engine: str
    name: str
    effort: Effort
    weight: float
    """The estimated duration, relative to other steps."""
    argument: str = ""

    @property
    def words(self) -> str:
        return f"{self.engine}: {self.what}"

    @property
    def what(self) -> str:
        return f"{self.name} {self.argument}".rstrip()


def steps(names: tuple[str, ...], effort: Effort) -> list[Trial]:
    """Returns all measurement steps of a run, longest first, so that no CPU core sits idle near the end."""
    made = [Trial(PAXOS, "basic", effort, 0.1)]
    for name in names:
        made.append(Trial(name, "commits", effort, 1.0))
        made += [Trial(name, "partition", effort, 0.5 * min(effort.seeds, effort.shape_seeds_max), shape.name) for shape in SHAPES]
        made += [Trial(name, "catch-up", effort, 1.5 * min(effort.seeds, effort.heavy_seeds_max), way) for way in ("log", "snapshot")]
        made += [Trial(name, "election", effort, 0.03 * effort.seeds, f"{way} {nodes}") for way in ("closed", "silent") for nodes in (3, 5)]
        for nodes in LAG_NODES:
            made += [Trial(name, "lag", effort, (0.05 + 6e-5 * lag) * len(effort.lag_seeds(lag)), f"{nodes} {lag}") for lag in effort.lags]
    if REFERENCE in names:
        made += _textbook(effort)
    return sorted(made, key=lambda step: -step.weight)


def _textbook(effort: Effort) -> Iterator[Trial]:
    """Yields the measurements in which textbook Raft differs from Quorate's Raft.

    Textbook Raft takes seconds to backtrack through a log, so the measurements with a lagging follower use only a few seeds.
    """
    yield Trial(TEXTBOOK, "commits", effort, 1.0)
    few = replace(effort, lag_seeds_max=SAMPLES_MIN)
    for nodes in LAG_NODES:
        for lag in effort.lags:
            if lag <= TEXTBOOK_LAG_MAX:
                yield Trial(TEXTBOOK, "lag", few, (0.05 + 1.5e-3 * lag) * len(few.lag_seeds(lag)), f"{nodes} {lag}")


def election_steps(names: tuple[str, ...], effort: Effort) -> list[Trial]:
    """Returns the steps of `quorate compare --elections`. `names` may include both consensus engines and textbook election algorithms."""
    made = [Trial(name, "rivalry", effort, 0.1 * min(effort.seeds, effort.shape_seeds_max)) for name in names]
    for nodes in CLUSTER_SIZES:
        seeds = min(effort.seeds, effort.crowd_seeds_max) if nodes == CLUSTER_SIZES[-1] else effort.seeds
        few = replace(effort, seeds=seeds)
        made += [Trial(name, "succession", few, 0.001 * nodes**2 * seeds, str(nodes)) for name in names]
    return sorted(made, key=lambda step: -step.weight)


def run(step: Trial) -> tuple[Cells, list[str]]:
    """Runs one measurement step. Returns a pair: the measured table cells, and the reasons why any cells are missing."""
    if step.name == "basic":
        return dict(_costs("write", basic(paxos_bytes))), []
    if step.name in ("election", "lag") and not fails_over_automatically(step.engine):
        return dict.fromkeys(_keys(step), MANUAL_FAILOVER), []
    try:
        if step.name in _ELECTION_MEASURES:
            return dict(_ELECTION_MEASURES[step.name](step)), []
        return dict(_MEASURES[step.name](simulated_engine(step.engine), step)), []
    except MeasurementError as error:
        return {}, [str(error)]
    except Violation as violation:
        return {}, [f"an invariant was violated during the measurement: {violation}"]


def _keys(step: Trial) -> list[str]:
    """Returns the keys of the rows that an election step fills."""
    first, second = step.argument.split()
    if step.name == "election":
        return [f"election.{first}.{second}.{what}" for what in ("ms", "served", "messages", "attempts")]
    return [f"lag.{first}.{second}.{what}" for what in ("served", "aligned")]


def _costs(key: str, cost: Cost) -> Iterator[tuple[str, Cell]]:
    yield f"{key}.messages", exact(cost.messages)
    yield f"{key}.kinds", format_kinds(cost.kinds)
    yield f"{key}.bytes", exact(cost.bytes)
    yield f"{key}.fsyncs", exact(cost.fsyncs)
    yield f"{key}.delays", exact(cost.delays)
    yield f"{key}.fsyncs_before", exact(cost.fsyncs_before)


def format_kinds(kinds: dict[str, int]) -> str:
    return ", ".join(f"{count} {kind}" for kind, count in kinds.items()) or "none"


def _commits(one: SimulatedEngine, step: Trial) -> Iterator[tuple[str, Cell]]:
    """Measures the cost of writes and reads."""
    engine, options = one.engine, one.options

    def cost(kind: str, at_leader: bool) -> Cost:
        return single_request(engine, options, wire_bytes, COUNT_SEED, kind=kind, at_leader=at_leader)

    yield from _costs("write", cost("write", True))
    other = cost("write", False)
    yield "write.delays.other", exact(other.delays)
    yield "write.other", "the leader, after a redirect" if other.redirected else "that node"
    both = contended(engine, options, wire_bytes, COUNT_SEED)
    yield "both.delays", exact(both.delays)
    yield "both.messages", exact(both.messages)
    yield "both.fsyncs", exact(both.fsyncs)
    rate, slowest_ms = write_at_all_nodes(engine, options, wire_bytes, COUNT_SEED)
    yield "everywhere.rate", exact(rate)
    yield "everywhere.p99", exact(slowest_ms)
    for in_flight in IN_FLIGHT[1:]:
        messages, sent, fsyncs = batched(engine, options, wire_bytes, COUNT_SEED, in_flight)
        yield f"batch.messages.{in_flight}", exact(messages)
        yield f"batch.bytes.{in_flight}", exact(sent)
        yield f"batch.fsyncs.{in_flight}", exact(fsyncs)
    messages, sent, kinds = idle(engine, options, wire_bytes, COUNT_SEED)
    yield "idle.messages", exact(messages)
    yield "idle.bytes", exact(sent)
    yield "idle.kinds", ", ".join(f"{kind} {count / kinds.total():.0%}" for kind, count in sorted(kinds.items())) or "none"
    yield from _reads(one, cost("read", True), cost("read", False), cost("lease", True))


def _reads(one: SimulatedEngine, read: Cost, elsewhere: Cost, lease: Cost) -> Iterator[tuple[str, Cell]]:
    yield "read.promise", "a log entry" if read.fsyncs else "a round of messages" if read.messages else "the local node alone"
    yield "read.delays", exact(read.delays)
    yield "read.messages", exact(read.messages)
    yield "read.delays.other", exact(elsewhere.delays)
    yield "read.messages.other", exact(elsewhere.messages)
    yield "read.fsyncs", exact(read.fsyncs)
    yield "read.beside", exact(read_after_write(one.engine, one.options, wire_bytes, COUNT_SEED))
    yield "lease.messages", exact(lease.messages)
    ticks = getattr(one.options, "lease_ticks", 0) if one.engine.lease is not None else 0
    yield "lease.bound", exact(ticks * TICK_MS) if ticks else "no lease"


def _election(one: SimulatedEngine, step: Trial) -> Iterator[tuple[str, Cell]]:
    way, nodes = step.argument.split()
    found = [
        crash(one.engine, one.options, wire_bytes, seed, nodes=int(nodes), closes=way == "closed") for seed in range(step.effort.seeds)
    ]
    key = f"election.{way}.{nodes}"
    yield f"{key}.ms", of(each.elected_ns / MILLISECOND for each in found)
    yield f"{key}.served", of(each.served_ns / MILLISECOND for each in found)
    yield f"{key}.messages", of(each.messages for each in found)
    yield f"{key}.attempts", of(each.attempts for each in found)


def _lag(one: SimulatedEngine, step: Trial) -> Iterator[tuple[str, Cell]]:
    nodes, lag = map(int, step.argument.split())
    found: list[Election] = [
        crash_with_lag(one.engine, one.options, wire_bytes, seed, nodes=nodes, lag=lag) for seed in step.effort.lag_seeds(lag)
    ]
    yield f"lag.{nodes}.{lag}.served", of((each.served_ns - each.elected_ns) / MILLISECOND for each in found)
    yield f"lag.{nodes}.{lag}.aligned", of((each.aligned_ns - each.elected_ns) / MILLISECOND for each in found)


def _catch_up(one: SimulatedEngine, step: Trial) -> Iterator[tuple[str, Cell]]:
    seeds = range(min(step.effort.seeds, step.effort.heavy_seeds_max))
    by_snapshot, lag = step.argument == "snapshot", step.effort.catch_up_lag
    found = [catch_up(one.engine, one.options, wire_bytes, seed, by_snapshot=by_snapshot, lag=lag) for seed in seeds]
    yield f"catch.{step.argument}.ms", of(each.took_ns / MILLISECOND for each in found)
    yield f"catch.{step.argument}.messages", of(each.messages for each in found)
    yield f"catch.{step.argument}.kib", of(each.bytes / 1024 for each in found)


def _partition(one: SimulatedEngine, step: Trial) -> Iterator[tuple[str, Cell]]:
    [shape] = [shape for shape in SHAPES if shape.name == step.argument]
    seeds = range(min(step.effort.seeds, step.effort.shape_seeds_max))
    found = [measure_partition(one.engine, one.options, wire_bytes, seed, shape) for seed in seeds]
    key = f"cut.{shape_key(shape.name)}"
    yield f"{key}.available", of(100 * each.available for each in found)
    yield f"{key}.gap", of(each.gap_ms for each in found)
    yield f"{key}.changes", of(each.changes for each in found)
    if shape is LEADER_ISOLATED:
        yield "cut.disks", exact(min(each.disks for each in found))
    leaders = Counter(each.leader for each in found)
    yield (
        f"{key}.leader",
        next(iter(leaders)) if len(leaders) == 1 else ", ".join(f"{count} {name}" for name, count in sorted(leaders.items())),
    )


def _failover(step: Trial) -> Iterator[tuple[str, Cell]]:
    found = [measure_failover(election_cluster(step.engine, seed, nodes=int(step.argument)), seed) for seed in range(step.effort.seeds)]
    yield f"succession.ms.{step.argument}", of(each.took_ns / MILLISECOND for each in found)
    yield f"succession.messages.{step.argument}", of(each.messages for each in found)


def _split_brain(step: Trial) -> Iterator[tuple[str, Cell]]:
    seeds = range(min(step.effort.seeds, step.effort.shape_seeds_max))
    found = [measure_split_brain(election_cluster(step.engine, seed, nodes=SPLIT_BRAIN_NODES), seed) for seed in seeds]
    yield "rivalry.ms", of(each.together_ns / MILLISECOND for each in found)
    yield "rivalry.any", "yes" if any(each.together_ns for each in found) else "no"
    yield "rivalry.in_one_epoch", "yes" if any(each.in_one_epoch for each in found) else "no"


_ELECTION_MEASURES: dict[str, Callable[[Trial], Iterator[tuple[str, Cell]]]] = {"succession": _failover, "rivalry": _split_brain}
_MEASURES: dict[str, Callable[[SimulatedEngine, Trial], Iterator[tuple[str, Cell]]]] = {
    "commits": _commits,
    "election": _election,
    "lag": _lag,
    "catch-up": _catch_up,
    "partition": _partition,
}


class StepWorker:
    """The `Work` implementation that runs measurement steps in a worker process."""

    def begin(self) -> Callable[[Trial], tuple[Cells, list[str]]]:
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        return run

    def describe(self, step: Trial) -> str:
        return step.words


def simulate(steps: Sequence[Trial], results: Results, show: ShowProgress, workers: int | None = None) -> None:
    """Runs all steps and stores their measurements in `results`."""
    found: dict[Trial, tuple[Cells, list[str]]] = {}
    done = 0.0
    with _run_all(steps, min(workers or usable_core_count(), len(steps))) as answers:
        for step, answer in answers:
            found[step] = answer
            done += step.weight
            show(done, step.words)
    cells: dict[tuple[str, str], Cell] = {}
    missing_steps: dict[tuple[str, str], list[str]] = {}
    for step in steps:
        cells |= {(key, step.engine): cell for key, cell in found[step][0].items()}
        for reason in found[step][1]:
            missing_steps.setdefault((step.engine, reason), []).append(step.what)
    # Measurements that are missing for the same reason are listed together.
    results.missing += sorted((f"{engine}: {', '.join(sorted(what))}", reason) for (engine, reason), what in missing_steps.items())
    for section in results.about:
        for row in section.rows:
            for engine in (*results.engines, *REFERENCES):
                if (row.key, engine) in cells:
                    results.put(row.key, engine, cells[row.key, engine])


@contextmanager
def _run_all(steps: Sequence[Trial], workers: int) -> Iterator[Iterator[tuple[Trial, tuple[Cells, list[str]]]]]:
    """Yields an iterator over the steps and their results, in order of completion. With one worker, the steps run in this process."""
    if workers == 1:
        yield ((step, run(step)) for step in steps)
    else:
        with WorkerPool(StepWorker(), workers) as pool:
            yield pool.run(steps)
