"""The periods that the dashboard marks on its charts: injected faults, and outages of nodes.

A period is marked only on evidence. A node that merely lost its own history in a restart was not unavailable for that time.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from quorate.cluster.client.faults import LINK, FaultPeriod
from quorate.cluster.node.monitoring.activity import SLOT_COUNT, SLOT_MS, Point
from quorate.cluster.overview.view import View

OUTAGE = "outage"
PAUSED_SLOTS_MIN = 2
"""The number of slots that one data point must span to show a pause. A late timer does not cause that much."""
Points = Mapping[str, Mapping[int, Point]]
"""The data points of each node, by time slot."""


class Incident(NamedTuple):
    """A fault or an outage, with its bounds in Unix time."""

    kind: str
    """A kind of fault, or `OUTAGE`."""
    label: str
    """A short form of `text`, for narrow marks."""
    text: str
    start_ms: int
    end_ms: int
    has_ended: bool = True
    """False if the end has not been observed. `end_ms` is then the time of the last observation."""


class FaultHistory:
    """The faults that the proxy and the nodes have reported. They are kept for as long as the charts reach back, even if a node stops."""

    def __init__(self) -> None:
        self._by_source: dict[tuple[str, int], list[Incident]] = {}

    def update(self, view: View, unix_ms: int) -> None:
        def incident(period: FaultPeriod) -> Incident:
            start_ms, ended = unix_ms - period.began_ms_ago, period.ended_ms_ago
            return Incident(period.kind, period.label, period.text, start_ms, unix_ms - (ended or 0), has_ended=ended is not None)

        if proxy := view.proxy_report:
            self._by_source["", 0] = [incident(each) for each in proxy.periods if each.kind == LINK]
        for node in view.nodes:
            if node.reported and node.faults:
                self._by_source[node.name, node.reported.incarnation] = [
                    incident(each) for each in node.faults.periods if each.kind != LINK
                ]
        since_ms = unix_ms - SLOT_COUNT * SLOT_MS
        self._by_source = {
            source: recent for source, known in self._by_source.items() if (recent := [each for each in known if each.end_ms > since_ms])
        }

    def __iter__(self) -> Iterator[Incident]:
        return (each for known in self._by_source.values() for each in known)


def outages(points: Points, slots: Sequence[int]) -> Iterator[Incident]:
    """Yields the periods in which a node recorded nothing, and either no other node could reach it or its process was paused."""
    for node, own in points.items():
        spans = ((slot, round(point.duration_ms / SLOT_MS)) for slot, point in own.items())
        paused = {each for slot, count in spans if count > PAUSED_SLOTS_MIN for each in range(slot - min(count, SLOT_COUNT) + 1, slot)}
        out = {slot for slot in slots if slot not in own and (slot in paused or was_reached(points, node, slot) is False)}
        for is_out, run in groupby(slots, out.__contains__):
            if is_out:
                found = list(run)
                start_ms, end_ms = found[0] * SLOT_MS - SLOT_MS // 2, found[-1] * SLOT_MS + SLOT_MS // 2
                yield Incident(OUTAGE, f"{node} out", f"{node} unreachable", start_ms, end_ms, has_ended=found[-1] != slots[-1])


def was_reached(points: Points, node: str, slot: int) -> bool | None:
    """Returns True if any other node had a working link to the node, or None if no other node recorded that link."""
    links = [other[slot].links[node] for other in points.values() if slot in other and node in other[slot].links]
    return any(links) if links else None
