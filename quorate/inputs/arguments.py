"""Checks the arguments of the public API where they are given.

A value that cannot work raises BadRequest. A wrong value with which earlier releases ran causes a warning that says how it is interpreted.
"""

import re
from decimal import Decimal
from math import inf, isnan
from numbers import Real
from types import UnionType
from typing import get_args

from quorate.errors import BadRequest
from quorate.logs import warn_once

NUMBERS = (int, float, Decimal, Real)
PLACEHOLDER = re.compile(r"\{[A-Za-z_][\w.]*\}")
FLAG_WORDS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0", ""), False)


def require(is_valid: bool, argument: str, expected: str, value: object) -> None:
    """Raises BadRequest unless the argument is valid."""
    if not is_valid:
        raise BadRequest(f"{argument} must be {expected}, got {value!r:.80}")


def advise(is_sound: bool, advice: str, value: object) -> None:
    """Logs a warning unless the value is sound. `advice` must not contain the value, because each text is logged once."""
    if not is_sound:
        warn_once(advice, got=f"{value!r:.80}")


def check_name(name: object, *, only_string: bool = False) -> None:
    """Refuses a function as the name of a policy, and warns about a name that looks like a template."""
    if not isinstance(name, str) and (only_string or callable(name)):
        raise BadRequest(f"name must be a string, got {name!r}; a decorator needs parentheses, as in @CircuitBreaker()")
    if isinstance(name, str) and (found := PLACEHOLDER.search(name)):
        warn_once(f"the name {name!r} is used literally, so all calls share one state whatever the value of {found[0]}")


def check_numbers(**arguments: object) -> None:
    """Requires each argument to be None or a number other than NaN, which would pass most range checks."""
    for argument, value in arguments.items():
        if isinstance(value, bool):
            warn_once(f"{argument} must be a number, got {value}; it is treated as {value:d}")
        elif value is not None and (not isinstance(value, NUMBERS) or isnan(value)):
            raise BadRequest(f"{argument} must be a number, got {value!r:.80}")


def in_range[N: (int, float)](argument: str, value: N, *, maximum: float = inf, default: N | None = None) -> N:
    """Returns a number from 0 to `maximum`. With a warning, it replaces a smaller value by 0 and a larger one by `default`."""
    check_instance(argument, value, Real | Decimal, "a number")
    check_numbers(**{argument: value})
    if 0 <= value <= maximum:
        return value
    used = 0 if value < 0 else default or 0
    warn_once(f"{argument} must be {'at least 0' if maximum == inf else f'from 0 to {maximum}'}, got {value!r}; it is treated as {used}")
    return used


def check_instance(argument: str, value: object, kind: type | UnionType, expected: str) -> None:
    require(isinstance(value, kind), argument, expected, value)


def as_bytes(argument: str, value: object) -> bytes:
    """Returns the contents of a buffer as bytes, because compiled code accepts nothing else."""
    if not isinstance(value, bytes | bytearray | memoryview):
        raise BadRequest(f"{argument} must be bytes, got {value!r:.40}")
    return bytes(value)


def check_exceptions(argument: str, value: object) -> None:
    """Requires an exception class, or a tuple or a union of such classes."""
    if isinstance(value, tuple) or get_args(value):
        for each in value if isinstance(value, tuple) else get_args(value):
            check_exceptions(argument, each)
    elif not (isinstance(value, type) and issubclass(value, BaseException)):
        raise BadRequest(f"{argument} must be an exception class or a tuple of such classes, got {value!r:.80}")


def flag(argument: str, value: object, *, safe: bool = False) -> bool:
    """Returns a Boolean argument. A string such as "false" is interpreted with a warning, and any other value means `safe`."""
    if callable(value) or hasattr(value, "__await__"):
        raise BadRequest(f"{argument} must be True or False, got {value!r:.80}")
    if value in (True, False, None):
        return bool(value)
    used = FLAG_WORDS.get(str(value).strip().lower(), safe)
    warn_once(f"{argument} must be True or False, got {value!r:.80}; it is treated as {used}")
    return used


def check_number(value: object, argument: str, expected: str = "a number of seconds") -> None:
    require(hasattr(value, "__float__") and value == value, argument, expected, value)  # Only NaN differs from itself.
    if isinstance(value, bool):
        advise(False, f"{argument} should be {expected}; True counts as 1 and False as 0", value)


def check_flag(value: object, argument: str) -> None:
    """Checks a Boolean argument of a transaction. Unlike in `flag`, text has always counted as True there."""
    if value not in (True, False, None):
        advise(False, f'{argument} should be True or False; any text, even "false", counts as True', value)


def check_text(value: object, argument: str, length_max: int) -> None:
    if not isinstance(value, str):
        raise BadRequest(f"{argument} must be a string, got {value!r:.80}")
    if not 0 < len(value) <= length_max:
        raise BadRequest(f"{argument} must be 1 to {length_max} characters long, got {len(value)}")


def check_column_text(value: object, argument: str, length_max: int) -> None:
    """Works like `check_text`, but tolerates bytes, which some database drivers accept for a text column."""
    if isinstance(value, bytes):
        advise(False, f"{argument} should be a string, because a database might not match bytes with the same text; decode it", value)
        value = value.decode("latin-1")
    check_text(value, argument, length_max)
