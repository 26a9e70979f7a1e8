"""Shows which nodes could reach each other at any time in the run, as a matrix of links with a time slider.

The page embeds the link states as compact JSON. Without JavaScript, the page shows the matrix only for the moment at which the links were
most impaired.
"""

import json
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

from quorate.testkit.chaos.record import LinkState, Ms, Reachability, RunRecord
from quorate.units import format_duration

SEVERITY: dict[LinkState, int] = {"open": 0, "slow": 1, "reordering": 1, "duplicating": 1, "lossy": 2, "cut": 3}
MOMENTS_MAX = 4_000
"""The maximum number of link changes shown. Flapping links change thousands of times, which is more than a slider can resolve."""


@dataclass(frozen=True, slots=True)
class Cell:
    """One cell of the matrix, which represents the link from one node to another. `state` is empty on the diagonal, because a node has no
    link to itself.
    """

    link: str
    state: str


@dataclass(frozen=True, slots=True)
class Matrix:
    """The reachability matrix as it is first displayed, plus the data that the slider needs to show other times."""

    nodes: tuple[str, ...]
    rows: list[tuple[str, list[Cell]]]
    shown_ms: int
    until_ms: int
    when: str
    moments: str
    """The slider's data, as JSON of the form {"times": [ms], "links": [{link: state}], "roles": {node: [[start ms, role and term]]}}.

    Open links are omitted. Times are rounded up to whole milliseconds to match the slider.
    """
    changes: int
    missing: int
    """The number of link changes that are omitted."""


def matrix(record: RunRecord) -> Matrix:
    kept = _downsampled(record.reachability)
    shown_ms = _worst_moment(record, kept)
    at = bisect_right([moment.at_ms for moment in kept], shown_ms) - 1
    states = kept[at].links if at >= 0 else {}
    moments = {
        "times": [ceil(moment.at_ms) for moment in kept],
        "links": [{link: state for link, state in moment.links.items() if state != "open"} for moment in kept],
        "roles": {node: [[ceil(each.start_ms), f"{each.state} {each.term}"] for each in spans] for node, spans in record.roles.items()},
    }
    return Matrix(
        record.nodes,
        [
            (
                source,
                [
                    Cell(f"{source}>{target}", "" if source == target else states.get(f"{source}>{target}", "open"))
                    for target in record.nodes
                ],
            )
            for source in record.nodes
        ],
        ceil(shown_ms),
        ceil(record.duration_ms),
        format_duration(ceil(shown_ms), "precise"),
        json.dumps(moments, separators=(",", ":")),
        len(kept),
        len(record.reachability) - len(kept),
    )


def _downsampled(moments: Sequence[Reachability]) -> list[Reachability]:
    """Returns all link state changes, or an evenly spaced subset if there are too many."""
    every = -(-len(moments) // MOMENTS_MAX)
    return list(moments[:: max(every, 1)])


def _worst_moment(record: RunRecord, moments: Sequence[Reachability]) -> Ms:
    """Returns the time at which the links were most impaired. Times after the first violation are not considered.

    If no link was impaired, returns the time of the violation, or 0 if there was no violation.
    """
    until_ms = record.duration_ms if record.violation_ms is None else record.violation_ms
    broken = {
        moment.at_ms: harm
        for moment in moments
        if moment.at_ms <= until_ms and (harm := sum(SEVERITY[state] for state in moment.links.values()))
    }
    return max(broken, key=lambda at_ms: broken[at_ms], default=record.violation_ms or 0.0)
