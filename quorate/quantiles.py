"""The quantile of measured samples, by nearest rank, so that every benchmark and report means the same by p50 and p99."""

from collections.abc import Iterable


def quantile(samples: Iterable[float], fraction: float) -> float:
    """Returns the smallest sample that is ranked above `fraction` of all samples, or the largest for 1. There must be at least one."""
    ranked = sorted(samples)
    return ranked[min(int(fraction * len(ranked)), len(ranked) - 1)]
