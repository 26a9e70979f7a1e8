"""Computes nearest-rank quantiles, so that all benchmarks and reports use the same definition of p50 and p99."""

from collections.abc import Iterable


def quantile(samples: Iterable[float], fraction: float) -> float:
    """Returns the sample at index `int(fraction * n)` of the `n` sorted samples, or the largest sample if `fraction` is 1.

    `samples` must not be empty.
    """
    ranked = sorted(samples)
    return ranked[min(int(fraction * len(ranked)), len(ranked) - 1)]
