"""Samples, their median, and the confidence interval of the median.

Two measurements count as different only if their confidence intervals do not overlap. The interval is based on order statistics and assumes
no particular distribution. It contains the true median with a probability of at least 95%.

With fewer than six samples there is no such interval (2 * 0.5**5 > 0.05), so the full range of the samples is used. With fewer than
`SAMPLES_MIN` samples, no verdict is given. A count that is the same in every run is treated as exact.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median

TAIL_ODDS = 40
"""The odds that determine the confidence level. For each end of the confidence interval, the chance that the true median lies beyond that
end is at most 1 in 40. The chance that the median lies outside the interval is therefore at most 1 in 20.
"""
SAMPLES_MIN = 3


@dataclass(frozen=True, slots=True)
class Measurement:
    """A measured quantity. It is either a single exact count or a series of samples, with one sample per seed, round or trial."""

    samples: tuple[float, ...]
    exact: bool = False

    def __post_init__(self) -> None:
        assert self.samples, "a measurement must have at least one sample"

    @property
    def median(self) -> float:
        return median(self.samples)

    def rounded(self, digits: int) -> Measurement:
        """Returns a copy whose samples are rounded to the precision of the table."""
        return Measurement(tuple(round(sample, digits) for sample in self.samples), self.exact)

    @property
    def least(self) -> float:
        return min(self.samples)

    @property
    def greatest(self) -> float:
        return max(self.samples)

    @property
    def interval(self) -> tuple[float, float]:
        """The confidence interval of the median."""
        ranked, count = sorted(self.samples), len(self.samples)
        left_out = -1
        heads, ways, fewer = 0, 1, 1
        # If k samples are dropped at each end, the interval misses the median with the probability that `count` coin tosses give at most k
        # heads or at most k tails.
        while fewer * TAIL_ODDS <= 2**count:
            left_out = heads
            heads += 1
            ways = ways * (count - heads + 1) // heads
            fewer += ways
        left_out = max(left_out, 0)
        return ranked[left_out], ranked[count - 1 - left_out]


Cell = Measurement | str
"""One cell of the table: a measurement, or text if there is no number."""


def exact(value: float) -> Measurement:
    return Measurement((float(value),), exact=True)


def of(values: Iterable[float]) -> Measurement:
    return Measurement(tuple(float(value) for value in values))


def ratios(above: Measurement, below: Measurement) -> Measurement:
    """Divides two measurements sample by sample. Samples at the same position must come from the same measurement round."""
    return of(one / other for one, other in zip(above.samples, below.samples, strict=True))


def number(value: float, digits: int) -> str:
    return f"{value:,.{digits}f}"


def format_measurement(figure: Measurement, unit: str, digits: int) -> str:
    """Formats the median and its confidence interval for use in a sentence."""
    value = number(figure.median, digits)
    words = f"{value} {unit}".rstrip()
    if figure.exact:
        return words
    low, high = (number(end, digits) for end in figure.interval)
    return f"{words} ({low}..{high})" if low != high else words


def counted(samples: Sequence[float], noun: str) -> str:
    return f"{len(samples):,} {noun}" if len(samples) == 1 else f"{len(samples):,} {noun}s"
