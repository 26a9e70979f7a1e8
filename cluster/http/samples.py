"""Values of metrics, from which exposition.py makes the text for Prometheus."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple


class Distribution(NamedTuple):
    """The value of a histogram: `counts[i]` values up to `bounds[i]` and above the bound before it; one more count for what is larger."""

    bounds: Sequence[float]
    counts: Sequence[int]
    sum: float


class Sample(NamedTuple):
    """One value of a metric. All samples of one name have the same kind, help and label names."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    labels: Mapping[str, str]
    value: float | Distribution
