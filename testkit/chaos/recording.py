"""Converts the observations of a run into its record.

All times are in ms since the start of the run. Values that were not measured are omitted.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import inf

from quorate.cluster.targets import exits as local
from quorate.testkit.chaos.checks.liveness import fault_impacts
from quorate.testkit.chaos.checks.node_failures import explain_exit
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import DeviceFault, Kill, Pause, Restart
from quorate.testkit.chaos.faults.ledger import ForeignFault, places_of
from quorate.testkit.chaos.observe import ClusterMonitor, NodeTimeline
from quorate.testkit.chaos.record import Counts, Fact, FaultBand, FaultImpact, NodeExit, Progress, ResourceSample, RoleSpan
from quorate.testkit.chaos.workloads.meter import OperationMeter
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.verdict import Verdict

PROGRESS_MAX = 600
"""The maximum number of points in a node's progress curve. A report page cannot usefully show more."""
RESOURCE_SAMPLES_MAX = 3_600
"""The maximum number of resource samples per process. It is enough for a run of one hour."""


def counts(meter: OperationMeter, bands: Sequence[FaultBand], observer: ClusterMonitor) -> Counts:
    kinds = dict(Counter(band.kind for band in bands))
    answered, failed, unknown = (meter.count(outcome) for outcome in (Outcome.OK, Outcome.FAILED, Outcome.UNKNOWN))
    return Counts(len(meter), answered, failed, unknown, kinds, observer.frames)


def without_catching_up(band: FaultBand, injection: Injection | None, began_ns: int) -> FaultBand:
    """Removes the time for which the plan waited for the nodes after a fault, unless the nodes had to be restarted or restored.

    No node of a stalled cluster is ready, so that time would excuse the stall.
    """
    if injection is None or injection.ended_ns is None:
        return band
    needs_recovery = isinstance(injection.fault, Restart) or not (injection.ends_itself or isinstance(injection.fault, Pause))
    return band if needs_recovery else replace(band, end_ms=max(band.start_ms, _ms(injection.ended_ns, began_ns)))


def as_observed(band: FaultBand, injection: Injection | None, began_ns: int) -> FaultBand:
    """Narrows the interval of a fault to the time in which it was in force. `began_ns` is the start of the run."""
    if injection is None:
        return band
    if injection.links or isinstance(injection.fault, DeviceFault):  # The injector may first have waited for a leader.
        band = replace(band, start_ms=_ms(injection.began_ns, began_ns))
    band = without_catching_up(band, injection, began_ns)
    place_count, sentences, ends_ms = len(places_of(injection)), [], []
    for node, end in sorted(injection.early_ends.items()):
        ends_ms.append(max(band.start_ms, _ms(end.last_seen_ns, began_ns)))
        where = f" on {node}" if place_count > 1 else ""
        sentences.append(f"Between {ends_ms[-1] / 1_000:.1f} s and {_ms(end.gone_ns, began_ns) / 1_000:.1f} s, {end.cause}{where}.")
    if len(ends_ms) == place_count:
        band = replace(band, end_ms=max(ends_ms), planned_end_ms=band.end_ms)
    return replace(band, ended_early=" ".join(sentences))


def foreign_bands(foreign: Sequence[ForeignFault], began_ns: int) -> tuple[FaultBand, ...]:
    bands = []
    for number, each in enumerate(foreign, 1):
        seen, end_ms = each.sighting, None if each.gone_ns is None else _ms(each.gone_ns, began_ns)
        bands.append(
            FaultBand(f"foreign-{number}", seen.kind, seen.text, seen.nodes, seen.links, _ms(each.first_seen_ns, began_ns), end_ms)
        )
    return tuple(bands)


def _ms(at_ns: int, began_ns: int) -> float:
    return round((at_ns - began_ns) / 1e6, 3)


def from_first_effect(band: FaultBand, timelines: Mapping[str, NodeTimeline]) -> FaultBand:
    """Starts the interval of a kill or pause when its first node last responded.

    Compose can take seconds to deliver the signal, which must not be reported as the duration of an election.
    """
    if band.kind not in (Kill.verb, Pause.verb):
        return band
    responses_ms = []
    for timeline in (timelines[name] for name in band.nodes):
        silences = (span for span in timeline.spans if span.state in ("down", "paused", "unreachable") and span.end_ms > band.start_ms)
        silent_ms = next((span.start_ms for span in silences if span.start_ms < (band.end_ms or inf)), band.start_ms)
        responses_ms.append(max((each.at_ms for each in timeline.progress if each.at_ms <= silent_ms), default=0.0))
    return replace(band, start_ms=max(band.start_ms, min(responses_ms)))


def impacts(meter: OperationMeter, bands: Sequence[FaultBand], observer: ClusterMonitor, end_ms: float) -> tuple[FaultImpact, ...]:
    return fault_impacts(bands, list(meter), {name: timeline.spans for name, timeline in observer.timelines.items()}, end_ms)


def node_exits(
    unexpected: Sequence[local.UnexpectedExit], tried: Sequence[Injection], foreign: Sequence[ForeignFault], began_ns: int
) -> tuple[NodeExit, ...]:
    """Returns a record of each unexpected node exit during the run, including the fault that explains the exit, if any."""
    return tuple(
        NodeExit(each.node, _ms(each.at_ns, began_ns), each.what, explain_exit(each, tried, foreign), each.log)
        for each in unexpected
        if each.at_ns >= began_ns
    )


def roles(observer: ClusterMonitor) -> dict[str, tuple[RoleSpan, ...]]:
    return {name: tuple(timeline.spans) for name, timeline in observer.timelines.items()}


def progress(observer: ClusterMonitor) -> tuple[dict[str, tuple[Progress, ...]], tuple[str, ...]]:
    """Returns a pair: each node's progress curve, downsampled if it is long, and notes about any downsampling."""
    found: dict[str, tuple[Progress, ...]] = {}
    longest = 1
    for name, timeline in observer.timelines.items():
        step = -(-len(timeline.progress) // PROGRESS_MAX) or 1
        longest = max(longest, step)
        found[name] = tuple(timeline.progress[::step])
    return found, (f"Node progress was downsampled to one point in {longest}.",) if longest > 1 else ()


def resource_samples(observer: ClusterMonitor) -> tuple[dict[str, tuple[ResourceSample, ...]], tuple[str, ...]]:
    """Returns a pair: each process's resource samples, downsampled if there are many, and notes about any downsampling."""
    step = -(-max(map(len, observer.held.values()), default=0) // RESOURCE_SAMPLES_MAX) or 1
    found = {name: tuple(series[::step]) for name, series in observer.held.items()}
    return found, (f"Resource usage was downsampled to one sample in {step}.",) if step > 1 else ()


def violation_ms(checks: Sequence[Verdict]) -> float | None:
    """Returns the time of the first violation, or None if there was none.

    The time of a violation is the return time of the first operation that could not be linearized. If the finding has no such operation,
    the return time of its last operation is used.
    """
    for check in checks:
        for finding in check.findings:
            shown = [finding.operations[at] for at in finding.stuck] or list(finding.operations[-1:])
            if shown:
                return round(min(each.returned_ns or each.called_ns for each in shown) / 1e6, 3)
    return None


def unavailability(costs: Sequence[FaultImpact], single: Collection[str], election_timeout_ms: float) -> list[float]:
    """Returns the unavailability caused by each of the selected faults (`single`), measured in election timeouts and sorted in ascending
    order.

    A fault is included only if the service recovered from it while the load was running. The last faults of a run are healed after the load
    has stopped, so they are excluded.
    """
    known = [gap for gap in costs if gap.fault in single and gap.heal_to_first_success_ms is not None]
    return sorted(gap.unavailable_ms / election_timeout_ms for gap in known if gap.unavailable_ms is not None)


def recoveries(costs: Sequence[FaultImpact], single: Collection[str], election_timeout_ms: float) -> dict[str, Fact]:
    """Returns the median, 90th percentile and maximum of the unavailability, in election timeouts."""
    values = unavailability(costs, single, election_timeout_ms)
    if not values:
        return {}
    shown = (values[len(values) // 2], values[len(values) * 9 // 10], values[-1])
    name = f"away after each of {len(values)} single faults that left a majority, in election timeouts (median, 90%, longest)"
    return {name: ", ".join(f"{value:.2f}" for value in shown)}
