"""Runs the simulation for one seed. A run applies load while injecting faults, heals the faults, and then checks that the cluster makes
progress and converges.

The result depends only on the seed and the arguments. A run reports the following violations:

- A node exits, or one of its replicas stops, although its disk has not failed.
- An exception is not caught.
- The cluster makes no progress or does not converge after the faults are healed.
- The nodes' own comparison of their replicas does not find them equal at the end.
- A lease outlives its TTL.
- A watch misses, duplicates or reorders events.
- A history is not linearizable.
- In a run with episodes, a request fails, a leader is deposed or a lease is lost without a reason. See `episodes.py`.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from quorate.cluster.client.client import Client
from quorate.cluster.client.replicas import check_replicas
from quorate.cluster.node.engines import make_core
from quorate.cluster.node.environment import MakeCore
from quorate.cluster.replicated_log import Consistency
from quorate.testkit.checkers.histories.history import History
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.verdict import Validity, Verdict
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.divergence import STEP_S
from quorate.testkit.node_simulator.episodes import Episodes, LivenessViolation
from quorate.testkit.node_simulator.nemesis import Nemesis
from quorate.testkit.node_simulator.network_faults import heal_network
from quorate.testkit.node_simulator.settings import RunSettings, swarm
from quorate.testkit.node_simulator.workload import GROUP_KEY, LEASE_TTL_S, ClientBehavior, Workload

PROGRESS_NS_MAX = 10 * SECOND
"""The time within which the cluster must acknowledge a write after the faults are healed.

The limit includes five seconds for partitioned connections to time out.
"""
AGREEMENT_NS_MAX = 20 * SECOND
"""The time within which the nodes must reach the same state after the last request. This includes the time for leases to expire."""

REBUILD_NS_MAX = 60 * SECOND
"""The time within which a corrupted replica must be rebuilt. An attempt that a fault has interrupted must time out first."""

Check = Callable[[History], Verdict]


@dataclass(slots=True)
class Result:
    """The outcome and the statistics of a run."""

    seed: int
    settings: RunSettings
    violation: str = ""
    """The violation in the form "kind: details", or an empty string if there was none."""
    trace_hash: str = ""
    virtual_ns: int = 0
    calls: int = 0
    """The number of event loop callbacks that ran."""
    frames: int = 0
    operations: dict[str, int] = field(default_factory=dict)
    """The number of operations of each kind and outcome. A key has the form "put ok"."""
    faults: dict[str, int] = field(default_factory=dict)
    events: dict[str, int] = field(default_factory=dict)
    """The number of times that the nodes logged each event."""
    lives: int = 0
    """The total number of node starts."""
    group_histories: dict[str, History] = field(default_factory=dict)
    """The histories of the groups other than the default group."""
    history: History = field(default_factory=lambda: History(()))
    verdict: Verdict | None = None
    lines: list[str] = field(default_factory=list)
    """The trace, if it was requested."""
    faults_while_asleep: dict[str, int] = field(default_factory=dict)
    """The number of times that each fault was injected while the default group was asleep."""

    @property
    def replay(self) -> str:
        if self.settings.packet_level:
            return f"scripts/simulate networks --engine {self.settings.engine} --seed {self.seed} --trace"
        return f"python -m quorate.testkit.node_simulator --engine {self.settings.engine} --first-seed {self.seed} --seeds 1 --trace"


class _Violation(Exception):
    """Aborts a run when a violation is found."""


def run(
    seed: int,
    settings: RunSettings | None = None,
    *,
    check: Check | None = None,
    core: MakeCore = make_core,
    behavior: ClientBehavior | None = None,
    trace: bool = False,
) -> Result:
    """Runs the simulation for one seed and returns the result. Tests pass a deliberately broken `core` or `behavior` to check that
    violations are detected.
    """
    settings = settings or swarm(seed)
    with SimulatedCluster(seed, settings, core=core, trace=trace) as cluster:
        workload = Workload(cluster, behavior or ClientBehavior())
        nemesis = Nemesis(cluster, workload.request)
        episodes = Episodes(cluster, workload)
        result = Result(seed, settings)
        try:
            cluster.start()
            if settings.episodes:
                episodes.run()
            else:
                _run_nemesis(cluster, workload, nemesis)
            _check_agreement(cluster, workload)
        except (_Violation, LivenessViolation) as violation:
            result.violation = str(violation)
        result.trace_hash = cluster.trace.hash
        result.virtual_ns = cluster.loop.now_ns
        result.calls = cluster.loop.call_count
        result.frames = cluster.streams.network.sent
        result.operations = workload.counts
        result.faults, result.faults_while_asleep = nemesis.counts | episodes.counts, dict(nemesis.counts_while_asleep)
        result.events = cluster.trace.events
        result.lives = sum(host.life for host in cluster.hosts.values())
        result.history = workload.recorder.history()
        result.group_histories = {group: recorder.history() for group, recorder in workload.group_recorders.items()}
        result.lines = cluster.trace.lines
    if check is not None:
        result.verdict = check(result.history)
        if result.verdict.answer is Validity.INVALID and not result.violation:
            result.violation = f"history: {result.verdict.reason}"
        for group, history in result.group_histories.items():
            if (verdict := check(history)).answer is Validity.INVALID and not result.violation:
                result.violation = f"history of {group}: {verdict.reason}"
    return result


def _run_nemesis(cluster: SimulatedCluster, workload: Workload, nemesis: Nemesis) -> None:
    workload.start()
    nemesis.start()
    cluster.run_until(lambda: _has_failed(cluster, nemesis), cluster.settings.faults_ns)
    _raise_failures(cluster)
    cluster.trace.record("--", "everything is healed")
    nemesis.stop()
    if cluster.settings.packet_level:
        heal_network(cluster)
    cluster.heal()
    before = workload.done("put")
    if not cluster.run_until(lambda: workload.done("put") > before, PROGRESS_NS_MAX):
        raise _Violation(f"progress: no write was acknowledged within {PROGRESS_NS_MAX // SECOND} s after the faults were healed")
    workload.on = False
    if not cluster.run_until(lambda: not workload.running, PROGRESS_NS_MAX):
        raise _Violation(f"progress: {workload.running} operations are still running long after their deadlines")
    if not cluster.run_until(lambda: nemesis.corruptions.is_repaired, REBUILD_NS_MAX):
        raise _Violation("progress: a corrupted replica was not rebuilt")
    cluster.run_for(round(3 * LEASE_TTL_S * SECOND))


def _check_agreement(cluster: SimulatedCluster, workload: Workload) -> None:
    if not cluster.run_until(lambda: cluster.has_converged() and workload.watches_have_caught_up(), AGREEMENT_NS_MAX):
        lengths = [len(seen) for seen in workload.seen]
        raise _Violation(
            "agreement: the replicas or watches did not converge; replica states: "
            f"{[replica.core.status for replica in cluster.replicas()]}; changes seen by each watch: {lengths}"
        )
    _final_reads(cluster, workload)
    cluster.run_until(cluster.has_converged, AGREEMENT_NS_MAX)  # The leader may have written meanwhile, for example to expire a session.
    _raise_failures(cluster)
    if len(set((states := cluster.states()).values())) > 1:
        raise _Violation(f"agreement: the nodes' states differ: {states}")
    _check_watches(workload)


def _has_failed(cluster: SimulatedCluster, nemesis: Nemesis) -> bool:
    return bool(cluster.loop.problems) or any(host.failure for host in cluster.hosts.values())


def _raise_failures(cluster: SimulatedCluster) -> None:
    """Raises a violation if anything failed unexpectedly."""
    if cluster.loop.problems:
        raise _Violation(f"error: {cluster.loop.problems[0]}")
    for host in cluster.hosts.values():
        if host.failure:
            raise _Violation(f"node: {host.failure}")
        if host.is_up and host.disk.faults.fail_sync is None and (reason := cluster.failure(host)):
            raise _Violation(f"node: {host.name} stopped: {reason}")


def _final_reads(cluster: SimulatedCluster, workload: Workload) -> None:
    client, process = cluster.client("reader")

    async def read() -> list[bytes]:
        recorded = RecordedClient(client, workload.recorder)
        for key in range(cluster.settings.keys):
            await workload.read(recorded, f"k{key}", Consistency.LINEARIZABLE)
        for group, recorder in workload.group_recorders.items():
            await workload.read(RecordedClient(client.group(group), recorder), GROUP_KEY, Consistency.LINEARIZABLE)
        await _check_replicas(cluster, client)
        return [item.key for item in (await client.range(prefix="lease/")).items]

    reading = process.spawn(read())
    if not cluster.run_until(reading.done, PROGRESS_NS_MAX):
        raise _Violation("progress: the final reads did not complete")
    if left := reading.result():
        raise _Violation(f"lease: these keys still exist long after their leases ended: {left}")


async def _check_replicas(cluster: SimulatedCluster, client: Client) -> None:
    """Runs `quorate replicas check`. A check is repeated while a link is still reconnecting."""
    for group in cluster.groups:
        while True:
            report = await check_replicas(client, group, timeout=PROGRESS_NS_MAX / SECOND)
            if report.result != "incomplete":
                break
            await asyncio.sleep(STEP_S)
        if report.result != "equal":
            raise _Violation(f"agreement: the nodes' states differ in group {group}: {report.detail}")


def _check_watches(workload: Workload) -> None:
    for number, seen in enumerate(workload.seen, 1):
        positions = [(revision, key) for revision, key, _ in seen]
        if positions != sorted(set(positions)):
            raise _Violation(f"watch: client {number} saw changes twice or out of order")
        changes = {(revision, key): value for revision, key, value in seen}
        for position, value in workload.written.items():
            if changes.get(position) != value:
                raise _Violation(
                    f"watch: the write of {value!r:.80} at (revision, key) {position} was acknowledged, but client {number} saw "
                    f"{changes.get(position)!r:.80}"
                )
    if any(seen != workload.seen[0] for seen in workload.seen):
        raise _Violation("watch: the clients should all have seen the same sequence of changes, but at least two saw different sequences")
