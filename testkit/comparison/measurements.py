"""What was measured: samples, their median, and the confidence interval of the median.

Two measurements differ only if their intervals do not touch. The interval comes from order statistics, without an assumption about the
distribution: it contains the true median in at least 95 of 100 cases. Fewer than SAMPLES_SURE samples have no such interval, so their
whole range is taken; fewer than SAMPLES_MIN decide nothing. A count that is the same in every run is exact.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median

UNSURE_TAILS = 40
"""Each end of the interval is wrong in one of 40 cases, both together in one of 20."""
SAMPLES_SURE = 6
"""With five samples even the whole range misses the median too often: 2 * 0.5**5 > 0.05."""
SAMPLES_MIN = 3


@dataclass(frozen=True, slots=True)
class Measurement:
    """One sample for each seed, round or trial, or one exact count."""

    samples: tuple[float, ...]
    exact: bool = False

    def __post_init__(self) -> None:
        assert self.samples, "a measurement has at least one sample"

    @property
    def median(self) -> float:
        return median(self.samples)

    def rounded(self, digits: int) -> "Measurement":
        """As the table shows it."""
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
        # Without k samples at either end, the interval misses the median as often as `count` coins show at most k heads or tails.
        while fewer * UNSURE_TAILS <= 2**count:
            left_out = heads
            heads += 1
            ways = ways * (count - heads + 1) // heads
            fewer += ways
        left_out = max(left_out, 0)
        return ranked[left_out], ranked[count - 1 - left_out]


Cell = Measurement | str
"""One cell of the table: a measurement, or words where there is no number."""


def exact(value: float) -> Measurement:
    return Measurement((float(value),), exact=True)


def of(values: Iterable[float]) -> Measurement:
    return Measurement(tuple(float(value) for value in values))


def ratios(above: Measurement, below: Measurement) -> Measurement:
    """Sample by sample: for rounds in which both were measured one after the other."""
    return of(one / other for one, other in zip(above.samples, below.samples, strict=True))


def number(value: float, digits: int) -> str:
    return f"{value:,.{digits}f}"


def in_words(figure: Measurement, unit: str, digits: int) -> str:
    """For a sentence: the median with its interval."""
    value = number(figure.median, digits)
    words = f"{value} {unit}".rstrip()
    if figure.exact:
        return words
    low, high = (number(end, digits) for end in figure.interval)
    return f"{words} ({low}..{high})" if low != high else words


def counted(samples: Sequence[float], noun: str) -> str:
    return f"{len(samples):,} {noun}" if len(samples) == 1 else f"{len(samples):,} {noun}s"
