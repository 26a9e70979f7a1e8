"""Checks the arguments of the public API where they are given.

Invariant: a value is used as it is, or refused with BadRequest. Nothing is converted, rounded or replaced by a default. Text from a command
line, an environment variable or a file is parsed before it gets here (`values.py` and `quorate/units.py`).
"""

import re
from collections.abc import Collection
from math import inf
from numbers import Integral, Real
from types import UnionType
from typing import get_args
lazy from decimal import Decimal

from quorate.errors import BadRequest

PLACEHOLDER = re.compile(r"\{[A-Za-z_][\w.]*\}")


def require(is_valid: bool, argument: str, expected: str, value: object) -> None:
    """Raises BadRequest unless the argument is valid."""
    if not is_valid:
        raise BadRequest(f"{argument} must be {expected}, got {value!r:.80}")


def check_name(name: object) -> None:
    """Requires the name of a policy to be a string that does not look like a template."""
    if not isinstance(name, str):
        raise BadRequest(f"name must be a string, got {name!r:.80}; a decorator needs parentheses, as in @CircuitBreaker()")
    if found := PLACEHOLDER.search(name):
        raise BadRequest(f"{found[0]} in the name {name!r:.80} would not be replaced, so all calls would share one state; omit the braces")


def check_flags(**flags: object) -> None:
    """Requires each argument to be a bool, because a string such as "false" is true in a condition."""
    for argument, value in flags.items():
        require(isinstance(value, bool), argument, "True or False", value)


def check_number(value: object, argument: str, *, minimum: float = -inf, above: float | None = None, maximum: float = inf) -> None:
    """Requires a number within the given bounds. A bool is refused, and so is NaN, which is the only number that differs from itself."""
    # Two checks, so that the usual numbers do not import `decimal`.
    if not (isinstance(value, int | float) or isinstance(value, Decimal | Real)) or isinstance(value, bool) or value != value:  # noqa: SIM101
        raise BadRequest(f"{argument} must be a number, got {value!r:.80}")
    if above is not None and value <= above:
        raise BadRequest(f"{argument} must be greater than {above:,}, got {value!r:.80}")
    if value < minimum:
        raise BadRequest(f"{argument} must be at least {minimum:,}, got {value!r:.80}")
    if not value <= maximum:
        raise BadRequest(f"{argument} must be at most {maximum:,}, got {value!r:.80}")


def check_integer(value: object, argument: str, *, minimum: float = 0, maximum: float = inf) -> None:
    """Requires an integer within the given bounds. A bool is refused."""
    require(isinstance(value, int | Integral) and not isinstance(value, bool), argument, "an integer", value)
    check_number(value, argument, minimum=minimum, maximum=maximum)


def check_choice(value: object, argument: str, choices: Collection[str]) -> None:
    if not isinstance(value, str) or value not in choices:
        raise BadRequest(f"{argument} must be one of {', '.join(choices)}, got {value!r:.80}")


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


def check_text(value: object, argument: str, length_max: int) -> None:
    if not isinstance(value, str):
        raise BadRequest(f"{argument} must be a string, got {value!r:.80}")
    if not 0 < len(value) <= length_max:
        raise BadRequest(f"{argument} must be 1 to {length_max} characters long, got {len(value)}")
