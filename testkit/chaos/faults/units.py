"""Parses and range-checks the values in faults and scenarios: durations, fractions, sizes, bandwidths and clock drifts.

Every parser takes the arguments `field` and `text`. On failure it raises NotAFault with the name of the field and the accepted values.
"""

from collections.abc import Callable, Mapping
from fractions import Fraction

from quorate.inputs import values
from quorate.testkit.chaos.faults.kinds import NotAFault
from quorate.units import BYTES, LENGTH_MAX, SECONDS, parse_duration, parse_quantity

MS = {unit: float(seconds * 1_000) for unit, seconds in SECONDS.items()}
BITS = {f"{prefix}bit": Fraction(1_000**power, 8) for power, prefix in enumerate(("", "k", "m", "g"))}
"""The size in bytes of each bit-based unit, such as `kbit`."""
DELAY_MS_MAX = 600_000.0
"""The longest delay that the fault proxy supports. The proxy drops a frame instead of delaying it for longer."""
DAY_MS = 86_400_000.0
OFFSET_MS_MAX = DAY_MS
DRIFT_PPM_MAX = 500_000
"""The maximum clock drift. At this drift, a clock runs at 0.5 or 1.5 times the normal speed. More drift would reveal nothing new."""
RATE_MAX = 1 << 40
COUNT_MAX = 10_000

DURATION = "a duration such as 250us, 50ms, 3s, 1.5m, 1h or a number of seconds"
SHARE = "a fraction between 0 and 100% such as 10% or 0.1"
DELAY_AND_JITTER = "a delay and its jitter such as 50ms±30ms or 50ms+-30ms (for a fixed delay, use `delay 50ms`)"
SIZE = "a size such as 64B, 10kB, 1MB or 1MiB"
RATE = "a bandwidth such as 800B/s, 500kB/s, 1MB/s, 1MiB/s or 8Mbit/s"
OFFSET = f"a clock offset such as +5s or -300ms (at least 1ms and at most {OFFSET_MS_MAX / MS['h']:g}h in either direction)"
DRIFT = f"a drift such as 200ppm or -200ppm (nonzero and at most {DRIFT_PPM_MAX}ppm in either direction)"


def invalid(field: str, accepted: str, text: str) -> NotAFault:
    return NotAFault(f"{field}: expected {accepted}, got {text!r:.100}")


def _parse(text: str, units: Mapping[str, Fraction], *, signed: bool = False) -> float | None:
    """Returns the value in the base unit, or None if the text is not a number with one of the units."""
    try:
        return float(parse_quantity(text, units, expected="", signed=signed))
    except ValueError, OverflowError:
        return None


def _parse_ms(text: str, *, signed: bool = False) -> float | None:
    """Returns a duration in milliseconds, or None if the text is not a duration. A plain number is in seconds."""
    try:
        return round(parse_duration(text, signed=signed) * MS["s"], 9)
    except ValueError:
        return None


def duration_ms(field: str, text: str) -> float:
    value = _parse_ms(text)
    if value is None or value > DELAY_MS_MAX:
        raise invalid(field, f"{DURATION} (at most {DELAY_MS_MAX / MS['min']:g}m)", text)
    return value


def long_duration_ms(field: str, text: str) -> float:
    """Parses the duration of a run, which may be up to one day."""
    value = _parse_ms(text)
    if value is None or not MS["s"] <= value <= DAY_MS:
        raise invalid(field, f"{DURATION} (from 1s to 24h)", text)
    return value


def positive_duration_ms(field: str, text: str) -> float:
    """Parses a duration of at least one microsecond."""
    value = duration_ms(field, text)
    if value < MS["us"]:
        raise invalid(field, f"{DURATION} (greater than 0)", text)
    return value


def ttl_s(field: str, text: str) -> float:
    """Parses the TTL of a fault and returns it in seconds."""
    value = _parse_ms(text)
    if value is None or not MS["ms"] <= value <= MS["h"]:
        raise invalid(field, f"{DURATION} (from 1ms to 1h)", text)
    return value / MS["s"]


def share(field: str, text: str) -> float:
    value = _parse(text, {"%": Fraction(1, 100), "": Fraction(1)})
    if value is None or value > 1:
        raise invalid(field, SHARE, text)
    return value


def positive_share(field: str, text: str) -> float:
    value = share(field, text)
    # The proxy's random draws have a resolution of one in a million.
    if value < 1e-6:
        raise invalid(field, f"{SHARE} (at least 0.0001%)", text)
    return value


def delay_and_jitter_ms(field: str, text: str) -> tuple[float, float]:
    delay, sign, jitter = text.replace("+-", "±").replace("+/-", "±").partition("±")
    if not sign:
        raise invalid(field, DELAY_AND_JITTER, text)
    return duration_ms(field, delay), positive_duration_ms(field, jitter)


def bytes_per_s(field: str, text: str) -> int:
    size, slash, second = text.replace(" ", "").partition("/")
    value = _parse(size, BYTES | BITS)
    # "Mb" is rejected because it means megabits in network tools and megabytes elsewhere.
    if value is None or size.endswith("b") or second.lower() != "s" or not slash or not 1 <= value <= RATE_MAX:
        raise invalid(field, RATE, text)
    return round(value)


def size_bytes(field: str, text: str) -> int:
    value = _parse(text, BYTES)
    if value is None or not 1 <= value <= RATE_MAX:
        raise invalid(field, SIZE, text)
    return round(value)


def offset_ms(field: str, text: str) -> int:
    value = _parse_ms(text, signed=True)
    if value is None or abs(value) > OFFSET_MS_MAX or not round(value):
        raise invalid(field, OFFSET, text)
    return round(value)


def drift_ppm(field: str, text: str) -> int:
    value = _parse(text, {"ppm": Fraction(1)}, signed=True)
    if value is None or abs(value) > DRIFT_PPM_MAX or not round(value):
        raise invalid(field, DRIFT, text)
    return round(value)


def count(field: str, text: str) -> int:
    if not text.isdecimal() or len(text) > LENGTH_MAX or not 1 <= int(text) <= COUNT_MAX:
        raise invalid(field, f"an integer from 1 to {COUNT_MAX}", text)
    return int(text)


def one_of(*words: str) -> Callable[[str, str], str]:
    """Returns a parser that accepts only the given words."""

    def parse(field: str, text: str) -> str:
        try:
            return values.choice(text, words)
        except ValueError:
            raise invalid(field, f"one of {', '.join(words)}", text) from None

    return parse
