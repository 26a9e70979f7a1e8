"""Numbers, durations, sizes, booleans and choices, from text or from the values of a parsed TOML, YAML or JSON document."""

import re
import unicodedata
from collections.abc import Iterable, Mapping
from fractions import Fraction

INTEGER_MAX = (1 << 63) - 1
"""Numbers are stored and sent as signed 64-bit integers."""
YEARS_MAX = 100
"""A deadline this far away still fits 64 bits as nanoseconds."""
LENGTH_MAX = 100
"""No number with its unit is longer, and the bound keeps the arithmetic on it cheap."""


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
"""The seconds in each unit of time."""
BYTES = _table(
    {"b byte bytes": 1}
    | {f"{prefix}b": 1000**power for power, prefix in enumerate("kmgt", 1)}
    | {f"{prefix} {prefix}i {prefix}ib": 1024**power for power, prefix in enumerate("kmgt", 1)}
)
"""The bytes in each unit of size. A single letter is a power of 1,024, as in Docker and systemd."""

_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "off", "0"), False)
_ABBREVIATIONS = {"warn": "warning"}
_TERM = re.compile(r"(?P<digits>[0-9.,](?:[0-9.,_' ]*[0-9.])?)(?P<exponent>e[+-]?[0-9]{1,3})? *(?P<unit>[^\W\d_]+|%|) *")
_GROUPED = re.compile(r"[0-9]{1,3}(?:([ '])[0-9]{3}(?:\1[0-9]{3})*|([,.])[0-9]{3}(?:\2[0-9]{3})+)")
_THOUSANDS_OR_FRACTION = re.compile(r"\s*[+-]?([1-9][0-9]{0,2})([.,])([0-9]{3})(?![0-9.,eE])")


class Ambiguous(ValueError):
    """The text has two meanings."""


def quantity(value: object, units: Mapping[str, Fraction], *, expected: str, signed: bool = False, summed: bool = False) -> Fraction:
    """Reads a number and one of `units`, in any letter case, and returns their product. The unit "" allows a plain number.

    `expected` describes the accepted forms in the error. `summed` allows several terms with decreasing units, as in `1m30s`."""
    wrong = ValueError(f"expected {expected}, got {_shown(value)}")
    if isinstance(value, int) and abs(value) > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,}")
    if isinstance(value, bool) or not isinstance(value, str | int | float) or len(text := str(value).strip()) > LENGTH_MAX:
        raise wrong
    _refuse_separator(text, ",")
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
        raise ValueError(f"it must not be negative, got {_shown(value)}")
    total = sum((count * units[unit] for count, unit in terms), Fraction())
    return -total if is_negative else total


def number(value: object) -> float:
    """Reads a finite number, which may be negative."""
    found = quantity(value, {"": Fraction(1)}, expected="a number", signed=True)
    if abs(found) > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,}")
    return float(found)


def whole_number(value: object) -> int:
    """Reads an integer of at most 64 bits, which may be negative."""
    found = quantity(value, {"": Fraction(1)}, expected="a whole number", signed=True)
    _refuse_separator(str(value), ".")
    if found.denominator != 1:
        raise ValueError(f"expected a whole number, got {_shown(value)}")
    if abs(found) > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,}")
    return int(found)


def duration(value: object, unit: str = "s", *, signed: bool = False, years_max: int = YEARS_MAX) -> float:
    """Reads a duration such as `30s`, `1.5h` or `1m30s`, and returns it in `unit`, which is also the unit of a plain number."""
    expected = f"a duration such as 500ms, 30s or 1m30s, or a number of {'seconds' if unit == 's' else unit}"
    seconds = quantity(value, {**SECONDS, "": SECONDS[unit]}, expected=expected, signed=signed, summed=True)
    if re.fullmatch(r"[^a-zA-Z]*M\s*", str(value)):
        raise Ambiguous(f"{_shown(value)} can mean minutes or months; write min or a number of days")
    if abs(seconds) > years_max * 365 * SECONDS["d"]:
        raise _too_large(value, f"{years_max:,} years")
    return float(seconds / SECONDS[unit])


def whole_duration(value: object, unit: str) -> int:
    """Reads a duration like `duration`, and rounds it to whole units."""
    return _rounded(duration(value, unit), value, unit)


def size(value: object, unit: str = "B") -> int:
    """Reads a size such as `1GiB`, `512 MB` or `2Gi`, and returns it rounded to whole `unit`s, which a plain number counts too."""
    expected = f"a size such as 512MiB or 1GB, or an integer number of {'bytes' if unit == 'B' else unit}"
    found = quantity(value, {**BYTES, "": BYTES[unit.lower()]}, expected=expected)
    _refuse_separator(str(value), ".")
    if found > INTEGER_MAX:
        raise _too_large(value, f"{INTEGER_MAX:,} bytes")
    return _rounded(found / BYTES[unit.lower()], value, unit)


def boolean(value: object) -> bool:
    """Reads true, false, yes, no, on, off, 1 or 0, in any letter case."""
    found = _BOOLEANS.get(str(value).strip().lower()) if isinstance(value, str | int) else None
    if found is None:
        raise ValueError(f"expected true or false, got {_shown(value)}")
    return found


def choice(value: object, choices: Iterable[str]) -> str:
    """Returns the one of `choices` that `value` names. Letter case, surrounding spaces, `-` and `_` do not matter."""
    known = list(choices)
    found = [each for each in known if isinstance(value, str) and folded(each) == folded(value)]
    if not found and isinstance(value, str):
        word = folded(value).replace("-", "")
        found = [each for each in known if folded(each).replace("-", "") in (word, _ABBREVIATIONS.get(word))]
    if value in found or len(found) == 1:
        return str(value) if value in found else found[0]
    raise ValueError(f"expected one of {', '.join(known)}, got {_shown(value)}")


def folded(word: str) -> str:
    """Returns the form in which keywords are compared: lower case, without surrounding spaces, and with `-` in place of `_`."""
    return word.strip().lower().replace("_", "-")


def split_list(text: str) -> list[str]:
    """Splits a list whose items are separated by commas, semicolons, spaces or line ends."""
    return re.findall(r"[^\s,;\ufeff]+", text)


def format_size(size_bytes: int) -> str:
    """Formats a limit exactly: "4 KiB", "1 MiB" or "1,000 bytes"."""
    unit = next((unit for unit in ("GiB", "MiB", "KiB") if size_bytes % BYTES[unit.lower()] == 0), "bytes")
    return f"{size_bytes // BYTES[unit.lower()]:,} {unit}"


def _refuse_separator(text: str, separator: str) -> None:
    if (found := _THOUSANDS_OR_FRACTION.match(text)) and found[2] == separator:
        fraction = f"{found[1]}.{found[3]}".rstrip("0").rstrip(".")
        raise Ambiguous(f"{_shown(text)} can mean {found[1]}{found[3]} or {fraction}; write it without a thousands separator")


def _rounded(amount: float | Fraction, value: object, unit: str) -> int:
    """A plain number must be whole already. A value with a unit is rounded, but never to 0, which turns many settings off."""
    if not str(value).rstrip()[-1].isalpha():
        return whole_number(value)
    if amount and not round(amount):
        raise ValueError(f"it must be 0 or at least 1 {unit}, got {_shown(value)}")
    return round(amount)


def _too_large(value: object, limit: str) -> ValueError:
    return ValueError(f"it must be at most {limit}, got {_shown(value)}")


def _shown(value: object) -> str:
    if isinstance(value, int) and value.bit_length() > 256:  # Python refuses to format very long integers.
        return f"a number of {value.bit_length()} bits"
    return str(value).lower() if isinstance(value, bool) else f"{value!r:.60}"
