"""Parses and formats numbers, durations and sizes, with one table of units for each.

A parser accepts text, or a value from a TOML, YAML or JSON document. It raises ValueError with a message that quotes the input and says
what to write instead. The caller adds the name of the setting or option. Ambiguous input is always rejected.
"""

import re
import unicodedata
from collections.abc import Mapping
from fractions import Fraction
from itertools import pairwise
from typing import Literal

from quorate.text import counted, quoted

Style = Literal["rounded", "precise", "parseable"]
"""An output style for durations and sizes.

"rounded" is for status displays, and "precise" is for measurements and limits. "parseable" produces a string without spaces that parses
back to the same value.
"""
INTEGER_MAX = (1 << 63) - 1
"""The largest accepted integer. Numbers are stored and sent as signed 64-bit integers."""
YEARS_MAX = 100
"""The longest accepted duration in years. A deadline this far in the future still fits in 64 bits as nanoseconds."""
LENGTH_MAX = 100
"""The maximum length in characters of a number with its unit. No realistic value is longer, and the limit keeps the arithmetic cheap."""


def _table(values: Mapping[str, int | str]) -> dict[str, Fraction]:
    return {name: Fraction(value) for names, value in values.items() for name in names.split()}


SECONDS = _table(
    {
        "us μs usec microsecond microseconds": "0.000001",
        "ms msec msecs millisecond milliseconds": "0.001",
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3_600,
        "d day days": 86_400,
        "w wk wks week weeks": 604_800,
    }
)
"""The number of seconds in each unit of time."""
BYTES = _table(
    {"b byte bytes": 1}
    | {f"{prefix}b": 1000**power for power, prefix in enumerate("kmgt", 1)}
    | {f"{prefix} {prefix}i {prefix}ib": 1024**power for power, prefix in enumerate("kmgt", 1)}
)
"""The number of bytes in each unit of size. A single-letter unit such as "k" or "m" denotes a power of 1,024, as in Docker and systemd."""

_TERM = re.compile(r"(?P<digits>[0-9.,](?:[0-9.,_' ]*[0-9.])?)(?P<exponent>e[+-]?[0-9]{1,3})? *(?P<unit>[^\W\d_]+|%|) *")
_GROUPED = re.compile(r"[0-9]{1,3}(?:([ '])[0-9]{3}(?:\1[0-9]{3})*|([,.])[0-9]{3}(?:\2[0-9]{3})+)")
_THOUSANDS_OR_FRACTION = re.compile(r"\s*[+-]?([1-9][0-9]{0,2})([.,])([0-9]{3})(?![0-9.,eE])")


class AmbiguousValue(ValueError):
    """The input can be interpreted in two ways."""


def parse_quantity(value: object, units: Mapping[str, Fraction], *, expected: str, signed: bool = False, summed: bool = False) -> Fraction:
    """Parses a number followed by one of `units`, ignoring case, and returns the number multiplied by the unit's value.

    A plain number is accepted if `units` contains the key "". `expected` describes the accepted forms in the error message. If `summed` is
    true, several terms with decreasing units are accepted, as in `1m30s`.
    """
    wrong = ValueError(f"expected {expected}, got {quoted(value)}")
    if isinstance(value, int) and abs(value) > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,}")
    if isinstance(value, bool) or not isinstance(value, str | int | float) or len(text := str(value).strip()) > LENGTH_MAX:
        raise wrong
    _reject_ambiguous_separator(text, ",")
    text = unicodedata.normalize("NFKC", text).replace("\N{MINUS SIGN}", "-").lower()
    is_negative, position = text.startswith("-"), int(text.startswith(("+", "-")))
    terms: list[tuple[Fraction, str]] = []
    while (term := _TERM.match(text, position)) and term["unit"] in units:
        digits = re.sub(r"\D", "", term["digits"]) if _GROUPED.fullmatch(term["digits"]) else term["digits"].replace(",", ".")
        try:
            terms.append((Fraction(digits + (term["exponent"] or "")), term["unit"]))
        except ValueError:
            raise wrong from None
        position = term.end()
    factors = [units[unit] for _, unit in terms]
    is_sum = summed and all(unit for _, unit in terms) and factors == sorted(set(factors), reverse=True)
    if position < len(text) or not terms or (len(terms) > 1 and not is_sum):
        raise wrong
    if is_negative and not signed:
        raise ValueError(f"the value must not be negative, got {quoted(value)}")
    total = sum((count * units[unit] for count, unit in terms), Fraction())
    return -total if is_negative else total


def parse_number(value: object) -> float:
    """Parses a finite number, which may be negative."""
    found = parse_quantity(value, {"": Fraction(1)}, expected="a number", signed=True)
    if abs(found) > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,}")
    return float(found)


def parse_whole_number(value: object) -> int:
    """Parses an integer of at most 64 bits, which may be negative."""
    found = parse_quantity(value, {"": Fraction(1)}, expected="a whole number", signed=True)
    _reject_ambiguous_separator(str(value), ".")
    if found.denominator != 1:
        raise ValueError(f"expected a whole number, got {quoted(value)}")
    if abs(found) > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,}")
    return int(found)


def parse_duration(value: object, unit: str = "s", *, signed: bool = False, years_max: int = YEARS_MAX) -> float:
    """Parses a duration such as `30s`, `1.5h` or `1m30s`, and converts it to the given unit. A plain number is interpreted in that unit."""
    expected = f"a duration such as 500ms, 30s or 1m30s, or a number of {'seconds' if unit == 's' else unit}"
    seconds = parse_quantity(value, {**SECONDS, "": SECONDS[unit]}, expected=expected, signed=signed, summed=True)
    if re.fullmatch(r"[^a-zA-Z]*M\s*", str(value)):
        raise AmbiguousValue(f'{quoted(value)} can mean minutes or months; write "min" for minutes, or specify a number of days')
    if abs(seconds) > years_max * 365 * SECONDS["d"]:
        raise _too_large(value, f"{years_max:,} years")
    return float(seconds / SECONDS[unit])


def parse_whole_duration(value: object, unit: str) -> int:
    """Parses a duration such as `30s` or `1m30s`, converts it to the given unit, and rounds it to an integer."""
    return _rounded(parse_duration(value, unit), value, unit)


def parse_size(value: object, unit: str = "B") -> int:
    """Parses a size such as `1GiB`, `512 MB` or `2Gi`, converts it to the given unit, and rounds the result. A plain number is interpreted
    in that unit.
    """
    expected = f"a size such as 512MiB or 1GB, or an integer number of {'bytes' if unit == 'B' else unit}"
    found = parse_quantity(value, {**BYTES, "": BYTES[unit.lower()]}, expected=expected)
    _reject_ambiguous_separator(str(value), ".")
    if found > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,} bytes")
    return _rounded(found / BYTES[unit.lower()], value, unit)


def format_duration(ms: float, style: Style = "rounded") -> str:
    """Formats a duration that is given in milliseconds.

    For example, the style "rounded" gives "340 ms" or "3 min 4 s", "precise" gives "340 ns" or "12.35 s", and "parseable" gives "50ms" or
    "1.5s".
    """
    if style == "parseable":
        return f"{format_number(ms / 1_000)}s" if ms % 100 == 0 and abs(ms) >= 1_000 else f"{format_number(ms)}ms"
    if style == "precise":
        ns = round(ms * 1_000_000)
        for unit, size in (("s", 10**9), ("ms", 10**6), ("µs", 10**3)):
            if abs(ns) >= size:
                return f"{ns / size:,.4g} {unit}" if abs(ns) < 10_000 * size else f"{ns / size:,.0f} {unit}"
        return f"{ns} ns" if ns else "0 s"
    seconds = int(ms // 1_000)
    for large, small in pairwise(("d", "h", "min", "s")):
        count, rest = divmod(seconds, SECONDS[large])
        if count > 0:
            return f"{count} {large} {rest // SECONDS[small]} {small}" if rest >= SECONDS[small] else f"{count} {large}"
    return f"{seconds} s" if seconds > 0 else f"{int(ms)} ms"


def format_size(byte_count: int, style: Style = "rounded") -> str:
    """Formats a size that is given in bytes.

    For example, the style "rounded" gives "1.5 MiB", "precise" gives "4 KiB" or "1,500 bytes", and "parseable" gives "100kB" or "1500B".
    """
    for unit in ("GB", "MB", "kB") if style == "parseable" else ("TiB", "GiB", "MiB", "KiB"):
        size = int(BYTES[unit.lower()])
        if style == "rounded" and byte_count >= size:
            return f"{byte_count / size:,.1f} {unit}"
        if byte_count >= size and byte_count % size == 0:
            return f"{byte_count // size}{unit}" if style == "parseable" else f"{byte_count // size:,} {unit}"
    return f"{byte_count}B" if style == "parseable" else counted(byte_count, "byte")


def format_number(value: float) -> str:
    """Formats a number with up to six decimal places, without an exponent or trailing zeros."""
    return f"{value:.6f}".rstrip("0").rstrip(".")


def _reject_ambiguous_separator(text: str, separator: str) -> None:
    if (found := _THOUSANDS_OR_FRACTION.match(text)) and found[2] == separator:
        fraction = f"{found[1]}.{found[3]}".rstrip("0").rstrip(".")
        raise AmbiguousValue(f"{quoted(text)} can mean {found[1]}{found[3]} or {fraction}; write it without a thousands separator")


def _rounded(amount: float | Fraction, value: object, unit: str) -> int:
    """Rounds a converted amount to an integer. If the original input (`value`) had no unit, it must already be an integer.

    Raises ValueError if a non-zero amount would round to 0, because 0 disables many settings.
    """
    if not str(value).rstrip()[-1].isalpha():
        return parse_whole_number(value)
    if amount and not round(amount):
        raise ValueError(f"the value must be 0 or at least 1 {unit}, got {quoted(value)}")
    return round(amount)


def _too_large(value: object, limit: str) -> ValueError:
    return ValueError(f"the value must be at most {limit}, got {quoted(value)}")
