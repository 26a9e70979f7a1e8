"""Decides what foreign faults, and faults that something else ended early, mean for the verdict of a run.

- A run whose planned fault was cut short, or was mixed with a foreign fault, has not tested its scenario.
- A liveness failure during a foreign fault, or within the recovery deadline of it, is not blamed on the cluster.
- An invalid history and replicas that differ remain violations. Any other foreign fault is only reported.
"""

from collections.abc import Collection, Iterator, Sequence
from math import inf

from quorate.testkit.chaos.record import FaultBand


def foreign_during(foreign: Sequence[FaultBand], start_ms: float, end_ms: float | None, margin_ms: float = 0.0) -> FaultBand | None:
    """Returns the first foreign fault that was active within `margin_ms` of a period."""
    low, high = start_ms - margin_ms, _or_never(end_ms) + margin_ms
    return next((band for band in foreign if band.start_ms <= high and _or_never(band.end_ms) >= low), None)


def _or_never(end_ms: float | None) -> float:
    return inf if end_ms is None else end_ms


def spoiled_faults(bands: Sequence[FaultBand], cut_short: Collection[str], foreign: Sequence[FaultBand]) -> Iterator[str]:
    """Yields a sentence for each of the run's faults that something else ended (`cut_short`), and for each overlapping foreign fault."""
    yield from (f"`{band.text}` did not last as planned. {band.ended_early}" for band in bands if band.id in cut_short)
    for other in foreign:
        if band := _overlapped(bands, other):
            yield f"{describe(other)} It overlapped `{band.text}`, so the run did not test its scenario."


def other_foreign_faults(bands: Sequence[FaultBand], foreign: Sequence[FaultBand]) -> Iterator[str]:
    """Yields a sentence for each foreign fault that `spoiled_faults` does not name."""
    return (describe(other) for other in foreign if not _overlapped(bands, other))


def _overlapped(bands: Sequence[FaultBand], other: FaultBand) -> FaultBand | None:
    return next((band for band in bands if foreign_during([other], band.start_ms, band.planned_end_ms or band.end_ms)), None)


def describe(other: FaultBand) -> str:
    until = "the end" if other.end_ms is None else f"{other.end_ms / 1_000:.1f} s"
    return f"A fault that this run did not inject was active from {other.start_ms / 1_000:.1f} s to {until}: {other.text}."
