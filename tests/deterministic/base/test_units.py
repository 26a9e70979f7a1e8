"""The formatters of durations and sizes, and quantiles. The parsers are tested with the other readers, in inputs/."""

import pytest

from quorate.quantiles import quantile
from quorate.units import format_duration, format_size, parse_duration, parse_size


@pytest.mark.parametrize(
    ("ms", "rounded", "precise", "parseable"),
    [
        (0, "0 ms", "0 s", "0ms"),
        (0.00034, "0 ms", "340 ns", "0.00034ms"),
        (0.25, "0 ms", "250 µs", "0.25ms"),
        (12.4, "12 ms", "12.4 ms", "12.4ms"),
        (340, "340 ms", "340 ms", "340ms"),
        (1_500, "1 s", "1.5 s", "1.5s"),
        (3_020, "3 s", "3.02 s", "3020ms"),
        (12_345, "12 s", "12.35 s", "12345ms"),
        (184_000, "3 min 4 s", "184 s", "184s"),
        (5_000_000, "1 h 23 min", "5,000 s", "5000s"),
        (7_200_000, "2 h", "7,200 s", "7200s"),
        (356_400_000, "4 d 3 h", "356,400 s", "356400s"),
    ],
)
def test_a_duration_is_formatted_in_each_style(ms: float, rounded: str, precise: str, parseable: str) -> None:
    assert (rounded, precise, parseable) == (format_duration(ms), format_duration(ms, "precise"), format_duration(ms, "parseable"))
    assert ms == parse_duration(parseable, "ms")


@pytest.mark.parametrize(
    ("size", "rounded", "precise", "parseable"),
    [
        (0, "0 bytes", "0 bytes", "0B"),
        (1, "1 byte", "1 byte", "1B"),
        (1_000, "1,000 bytes", "1,000 bytes", "1kB"),
        (4_096, "4.0 KiB", "4 KiB", "4096B"),
        (3 << 19, "1.5 MiB", "1,536 KiB", "1572864B"),
        (2 * 10**15, "1,819.0 TiB", "1,953,125,000,000 KiB", "2000000GB"),
    ],
)
def test_a_size_is_formatted_in_each_style(size: int, rounded: str, precise: str, parseable: str) -> None:
    assert (rounded, precise, parseable) == (format_size(size), format_size(size, "precise"), format_size(size, "parseable"))
    assert size == parse_size(parseable)


def test_a_quantile_is_one_of_the_samples_in_any_order() -> None:
    assert [1, 3, 100, 100] == [quantile([100, 3, 1, 4, 2], fraction) for fraction in (0, 0.5, 0.95, 1)]
