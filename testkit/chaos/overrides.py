"""Finds the times at which a link fault was not in force, because only the newest fault acts on a link."""

from collections.abc import Sequence
from typing import NamedTuple

from quorate.testkit.chaos.record import FaultBand


class Override(NamedTuple):
    """A period in which a newer fault (`by`) replaced an older one on some of its links. The older one resumes afterwards."""

    by: FaultBand
    links: tuple[str, ...]
    start_ms: float
    end_ms: float


def overrides_of(band: FaultBand, bands: Sequence[FaultBand], duration_ms: float) -> list[Override]:
    """Returns the overrides of one fault by any of the run's `bands`, in the order of their starts."""
    found, until_ms = [], duration_ms if band.end_ms is None else band.end_ms
    for newer in bands if band.links else ():
        if band.start_ms < newer.start_ms < until_ms and (links := tuple(link for link in band.links if link in newer.links)):
            found.append(Override(newer, links, newer.start_ms, until_ms if newer.end_ms is None else min(until_ms, newer.end_ms)))
    return sorted(found, key=lambda each: each.start_ms)
