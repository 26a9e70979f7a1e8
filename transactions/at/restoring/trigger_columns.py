"""Decides which columns a trigger may set during an undo that still counts as complete. docs/transactions-at.md names the same ones."""

import re
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation

from quorate.clock import unix_ms
from quorate.transactions.at.catalogue import Table

NOW_TOLERANCE_S = 24 * 3600
"""A time without a zone may be local time anywhere."""
INCREMENTS = 1, 2
"""The undo updates a row twice if a foreign key cascades to it."""
_AUTHOR = re.compile(r"(by|_id)$", re.IGNORECASE)


def may_set(table: Table, name: str, previous: object, actual: object, *, is_assigned: bool) -> bool:
    """Whether a trigger may have stored `actual` instead of the restored value. `previous` is the value before the undo."""
    if not table.has_triggers:
        return False
    if _is_current_time(actual):
        return True
    if is_assigned:
        return False
    number, previous_number = _number(actual), _number(previous)
    if number is None or name in table.foreign or _AUTHOR.search(name):
        return True
    return previous_number is not None and number - previous_number in INCREMENTS  # Any other number may be an amount.


def _is_current_time(image: object) -> bool:
    now_s = unix_ms() / 1000
    if (number := _number(image)) is not None:  # A Unix time in seconds, milliseconds or microseconds.
        return any(abs(float(number) / unit - now_s) < NOW_TOLERANCE_S for unit in (1, 1e3, 1e6))
    with suppress(ValueError):
        time = datetime.fromisoformat(str(image))
        return abs(time.replace(tzinfo=time.tzinfo or UTC).timestamp() - now_s) < NOW_TOLERANCE_S
    return False


def _number(image: object) -> Decimal | None:
    """On PostgreSQL every image is text, and an amount of type money has a currency symbol."""
    with suppress(InvalidOperation):
        if (number := Decimal(re.sub(r"[$€£,]", "", str(image)))).is_finite():
            return number
    return None
