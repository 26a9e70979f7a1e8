"""Metric samples, which exposition.py renders in the Prometheus text format."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple


class Distribution(NamedTuple):
    """The value of a histogram metric."""

    bounds: Sequence[float]
    """The inclusive upper bounds of the buckets, in ascending order."""
    counts: Sequence[int]
    """The number of observations in each bucket.

    The counts are not cumulative. `counts[i]` covers the values above `bounds[i - 1]` and up to `bounds[i]`. One extra count at the end
    covers the values above the last bound.
    """
    sum: float
    """The sum of all observed values."""


class Sample(NamedTuple):
    """One value of a metric. All samples with the same name must have the same kind, help text and label names."""

    name: str
    """The name of the metric."""
    kind: Literal["counter", "gauge", "histogram"]
    """The Prometheus metric type."""
    help: str
    """The description that is shown in the metric's HELP line."""
    labels: Mapping[str, str]
    """The label names and values of this sample."""
    value: float | Distribution
    """A number for a counter or gauge, or a `Distribution` for a histogram."""
