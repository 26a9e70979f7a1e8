"""Checks liveness: measures the unavailability caused by each fault, and finds periods in which the service stalled without cause.

Liveness is required only while a majority of the nodes are healthy, can reach each other, and can be reached by clients. The recovery
deadline is measured from the moment this condition becomes true. A fault that leaves such a majority intact does not reset the deadline, so
a service that never responds fails the check even if faults are frequent.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations, islice, pairwise

from quorate.testkit.chaos.record import CLIENT, FaultBand, FaultImpact, RoleSpan
from quorate.testkit.chaos.workloads.meter import MeasuredOperation
from quorate.testkit.checkers.histories.history import Outcome

Interval = tuple[float, float]
"""The start and end of a period, in ms since the start of the run."""


def has_healthy_majority(nodes: Sequence[str], faulty: Iterable[str], impaired: Iterable[str]) -> bool:
    """Returns True if a majority of the nodes are healthy and no link between the nodes of that majority is impaired."""
    healthy = [name for name in nodes if name not in set(faulty)]
    cut = {frozenset(link.split(">")) for link in impaired}
    return any(not any(frozenset(pair) in cut for pair in combinations(chosen, 2)) for chosen in combinations(healthy, len(nodes) // 2 + 1))


def is_reachable(nodes: Sequence[str], faulty: Iterable[str], impaired: Iterable[str]) -> bool:
    """Returns True if clients reach every node, or reach a node that can relay to any leader because no fault affects it or its links."""
    ends = {end for link in impaired for end in link.split(">")}
    return CLIENT not in ends or bool(set(nodes) - ends - set(faulty))


def split_at_faults(nodes: Sequence[str], bands: Sequence[FaultBand], within: Interval) -> Iterator[tuple[Interval, bool, bool]]:
    """Splits a period (`within`) at the start and end of every fault.

    Yields a triple for each resulting interval: the interval, whether a fault is active, and whether a majority is healthy and reachable.
    """
    start, end = within
    ends = {band.id: end if band.end_ms is None else band.end_ms for band in bands}
    edges = sorted({start, end} | {edge for band in bands for edge in (band.start_ms, ends[band.id]) if start < edge < end})
    for low, high in pairwise(edges):
        active = [band for band in bands if band.start_ms <= low and ends[band.id] >= high]
        faulty = [name for band in active for name in band.nodes]
        impaired = [link for band in active for link in band.links]
        yield (low, high), bool(active), is_reachable(nodes, faulty, impaired) and has_healthy_majority(nodes, faulty, impaired)


def healthy_intervals(nodes: Sequence[str], bands: Sequence[FaultBand], within: Interval) -> list[Interval]:
    """Returns the periods in which a majority was healthy, with adjacent periods merged."""
    found: list[Interval] = []
    for (low, high), _, is_healthy in split_at_faults(nodes, bands, within):
        if is_healthy and found and found[-1][1] == low:
            found[-1] = (found[-1][0], high)
        elif is_healthy:
            found.append((low, high))
    return found


def required_intervals(nodes: Sequence[str], bands: Sequence[FaultBand], phases: Mapping[str, Interval]) -> list[Interval]:
    """Returns the periods in which the cluster was required to acknowledge writes.

    Until the fault phase ends, writes are required only while the load is running and a majority is healthy. After the cluster has been
    healed, writes are required throughout the final load phase.
    """
    nothing = (0.0, 0.0)
    before, faults, after = (phases.get(name, nothing) for name in ("before", "faults", "after"))
    return [*healthy_intervals(nodes, bands, (before[0], max(before[1], faults[1]))), after]


def responsive_fault_intervals(
    nodes: Sequence[str], bands: Sequence[FaultBand], severing: Collection[str], within: Interval
) -> list[Interval]:
    """Returns the periods in which a fault was active and a majority could respond, however slowly.

    A link counts as blocked only if the ID of its fault is listed in the `severing` argument. Other link faults merely delay, drop or
    corrupt some frames. The cluster must keep acknowledging operations even if such faults affect every link.
    """
    passing = [band if band.id in severing else replace(band, links=()) for band in bands]
    return [stretch for stretch, is_faulty, is_healthy in split_at_faults(nodes, passing, within) if is_faulty and is_healthy]


def isolated_faults(nodes: Sequence[str], bands: Sequence[FaultBand], costs: Sequence[FaultImpact], within: Interval) -> set[str]:
    """Returns the IDs of the faults whose impact can be measured in isolation.

    Such a fault left a healthy majority, and no other fault was active between its start and the recovery of the service.
    """
    until = {gap.fault: gap.heal_to_first_success_ms or 0.0 for gap in costs}
    spans = {band.id: (band.start_ms, (within[1] if band.end_ms is None else band.end_ms) + until.get(band.id, 0.0)) for band in bands}
    unhealthy = [stretch for stretch, _, is_healthy in split_at_faults(nodes, bands, within) if not is_healthy]
    others = {id: [*unhealthy, *(span for other, span in spans.items() if other != id)] for id in spans}
    return {id for id, (start, end) in spans.items() if not any(low < end and high > start for low, high in others[id])}


def stalls(
    requested_ms: Sequence[float], acknowledged_ms: Sequence[float], expecting: Iterable[Interval], deadline_ms: float
) -> list[Interval]:
    """Returns the intervals in which clients waited longer than the deadline without any write being acknowledged.

    Only the periods in which writes were required (`expecting`) are examined. An interval starts with the first write request, so time
    during which the clients were idle does not count. `requested_ms` and `acknowledged_ms` must be sorted.
    """
    found: list[Interval] = []
    for low, high in expecting:
        times = acknowledged_ms[bisect_left(acknowledged_ms, low) : bisect_right(acknowledged_ms, high)]
        for one, other in pairwise([low, *times, high]):
            since = next(islice(requested_ms, bisect_left(requested_ms, one), None), other)
            if other - since > deadline_ms:
                found.append((since, other))
    return found


def elections(timelines: Mapping[str, Sequence[RoleSpan]], within: Interval) -> list[float]:
    """Returns the times in a period (`within`) at which a node was first seen in a term that was higher than all earlier ones."""
    start, end = within
    found, highest = [], 0
    for at_ms, term in sorted((span.start_ms, span.term) for spans in timelines.values() for span in spans):
        if term > highest and start < at_ms <= end:
            found.append(at_ms)
        highest = max(highest, term)
    return found


def fault_impacts(
    bands: Sequence[FaultBand], seen: Sequence[MeasuredOperation], timelines: Mapping[str, Sequence[RoleSpan]], end_ms: float
) -> tuple[FaultImpact, ...]:
    """Returns the unavailability caused by each fault.

    The operations (`seen`) must be sorted by return time. `end_ms` is the time at which the load stopped in the fault phase. If a fault was
    still active at `end_ms`, its unavailability is measured up to `end_ms` and its recovery time is unknown.
    """
    answered = [each for each in seen if each.outcome is Outcome.OK]
    answers = [each.returned_ms for each in answered]
    errors = [each.returned_ms for each in seen if each.outcome is not Outcome.OK]
    leading = sorted((span.start_ms, span.term) for spans in timelines.values() for span in spans if span.state == "leader")
    found = []
    for band in bands:
        healed = band.end_ms if band.end_ms is not None else end_ms
        start, end = band.start_ms, min(healed, end_ms)
        first_error = _first(errors, start, end)
        later = islice(answered, bisect_left(answers, end), None)
        success = next((each.returned_ms for each in later if end <= each.called_ms < end_ms), None)
        back = end_ms if success is None else success
        times = answers[bisect_left(answers, start) : bisect_right(answers, back)]
        silent = max((other - one for one, other in pairwise([start, *times, back])), default=0.0)
        elected = _elected(leading, start, max(back, healed))
        found.append(FaultImpact(band.id, _since(start, first_error), _since(end, success), _since(start, elected), round(silent, 1)))
    return tuple(found)


def _first(times: Sequence[float], start: float, end: float) -> float | None:
    at = bisect_left(times, start)
    return times[at] if at < len(times) and times[at] <= end else None


def _since(start: float, time: float | None) -> float | None:
    return None if time is None else round(time - start, 1)


def _elected(leading: Sequence[tuple[float, int]], start: float, end: float) -> float | None:
    """Returns the time at which a new leader was first seen. A leader is new if its term is higher than that of every leader before the
    fault.
    """
    before = max((term for at, term in leading if at <= start), default=0)
    return next((at for at, term in leading if start < at <= end and term > before), None)
