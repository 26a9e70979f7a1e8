"""Rates, and the parser for their common notations, such as "100/min", "100 per minute" and "30r/m".

The parser accepts the notations on which the `limits` package (used by slowapi and Flask-Limiter), Django REST framework, Celery and nginx
agree. It never guesses. A notation with several meanings is rejected, and the error says what to write instead.
"""

import re
from dataclasses import dataclass
from fractions import Fraction

from quorate.errors import BadRequest
from quorate.inputs.arguments import check_integer
from quorate.units import SECONDS

PERIODS_S = {unit: int(SECONDS[unit]) for unit in ("day", "h", "min", "s")}
WORDS = {"h": "hour", "min": "minute", "s": "second"}
CALENDAR_DAYS = {**dict.fromkeys(("mo", "mon", "month", "months"), 30), **dict.fromkeys(("y", "yr", "yrs", "year", "years"), 365)}
"""The approximate length in days of each calendar unit, for use in error messages.

Calendar units are rejected as ambiguous. For example, Django REST framework reads "month" as a minute.
"""
NOTATION = re.compile(
    r"""(?P<count> \d{1,3}(?:[,_]\d{3}){1,3} | \d{1,10} | \d{0,10}\.\d{1,9} )
    (?: (?:r|reqs?|requests?|calls?|times)? (?:/|per|every) (?P<multiple> \d{1,10} | \d{0,10}\.\d{1,9} )? | rp(?=[smhd]$) )
    (?P<unit> [a-z]+ )""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a rate from which all white space has been removed."""
COUNT_MAX = 1_000_000_000
"""The largest count that a rate can have. A larger count is either a mistake or effectively unlimited."""
PERIOD_S_MAX = 300 * 86_400
"""The longest period that a rate can have. Shared usage is stored on a lease that lasts 1.1 times the period, and a lease can last at most
one year.
"""


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate limit of `count` units per `period_s` seconds. Wherever a `Rate` is accepted, a string such as "100/min" also works.

    Raises:
        BadRequest: A field is not an integer or is out of range.
    """

    count: int
    """The number of units per period, from 1 to 1,000,000,000."""
    period_s: int
    """The length of the period in whole seconds, from 1 second to 300 days."""

    def __post_init__(self) -> None:
        check_integer(self.count, "a rate's count", minimum=1, maximum=COUNT_MAX)
        if not (type(self.period_s) is int and 0 < self.period_s <= PERIOD_S_MAX):
            days_max = PERIOD_S_MAX // 86_400
            raise BadRequest(f"a rate's period must be a whole number of seconds from 1 s to {days_max} days, got {self.period_s} s")

    def __str__(self) -> str:
        number, unit = self._period()
        return f"{self.count}/{'' if number == 1 else number}{unit}"

    @property
    def period(self) -> str:
        """The period in words, such as "minute" or "15 min"."""
        number, unit = self._period()
        return WORDS.get(unit, unit) if number == 1 else f"{number} {unit}"

    def _period(self) -> tuple[int, str]:
        unit = next(unit for unit, seconds in PERIODS_S.items() if not self.period_s % seconds)
        return self.period_s // PERIODS_S[unit], unit


def parse_rate(text: str | Rate) -> Rate:
    """Returns the rate that `text` describes. A fractional count lengthens the period, so "0.5/s" becomes 1 per 2 seconds.

    Raises BadRequest if the text is not a rate, is ambiguous, or is out of range.
    """
    if isinstance(text, Rate):
        return text
    compact = "".join(str(text).split())
    match = NOTATION.fullmatch(compact)
    if match is None or compact.startswith("0,"):
        if sum(bool(NOTATION.fullmatch(part)) for part in re.split("[;,|]", compact)) > 1:
            raise _not_a_rate(text, "only one rate is allowed; use a separate limiter for each rate")
        raise _not_a_rate(text, 'specify a count and a period, such as "100/min", "5 per second" or "1000/15min"')
    count, multiple = Fraction(match["count"].replace(",", "")), Fraction(match["multiple"] or 1)
    unit = match["unit"].lower()
    if match["unit"] == "M" and not compact.endswith("RPM"):
        raise _not_a_rate(text, f'"M" can mean minutes or months, so write "{count}/min" or "{count}/30days"')
    if unit in CALENDAR_DAYS:
        days = multiple * CALENDAR_DAYS[unit]
        advice = (
            f'write "{count}/{days}days"' if days * 86_400 <= PERIOD_S_MAX else f"use a period of at most {PERIOD_S_MAX // 86_400} days"
        )
        raise _not_a_rate(text, f"months and years vary in length, so {advice}")
    if unit not in SECONDS:
        raise _not_a_rate(text, "the unit must be second, minute, hour, day or week")
    period_s = multiple * SECONDS[unit]
    if period_s.denominator != 1:
        # Converting the rate silently would admit a whole second's requests at once.
        per_s = count / period_s
        same = f"{per_s.numerator}/{per_s.denominator if per_s.denominator > 1 else ''}s"
        raise _not_a_rate(text, f'the period must be a whole number of seconds; write "{same}" and set the burst to {count}')
    return Rate(count.numerator, int(period_s) * count.denominator)


def _not_a_rate(text: object, advice: str) -> BadRequest:
    return BadRequest(f"invalid rate {text!r:.80}: {advice}")
