"""Decides what a failed attempt of an action means, in a transaction and in a durable saga.

Invariant: only the application can say that a step had no effect. As in primitives/endings.py, every ending other than a return is a
failure unless something proves that it was requested.
"""

import asyncio
from enum import Enum, auto

from quorate.errors import BadRequest, Refused, is_application_refusal
from quorate.interruptions import CAUSE_COUNT_MAX, is_interruption, is_meant_for_program, is_requested

VIOLATIONS = {
    *("23001", "23503", "23505", "23514", "23P01"),  # PostgreSQL
    *(1062, 1451, 1452, 3819, 4025),  # MariaDB and MySQL
    *(f"SQLITE_CONSTRAINT_{kind}" for kind in ("CHECK", "FOREIGNKEY", "PRIMARYKEY", "UNIQUE")),
}
"""The error codes of constraints that express business rules. A violation of NOT NULL means that the code and the schema differ."""


class Failure(Enum):
    """After any failure but the first, the action may have had an effect, so a rollback compensates it."""

    NO_EFFECT = auto()
    """The application has refused the call, and nothing contradicts that."""
    DECLINED = auto()
    """The application has refused the call, so a retry is futile, but an earlier attempt or a write may have had an effect."""
    REJECTED = auto()
    """Quorate has refused one operation in the middle of the action, such as a call through an open circuit breaker."""
    MISUSE = auto()
    """The program has a mistake, which a retry would repeat."""
    UNKNOWN = auto()
    STOPPED = auto()
    """The exception must propagate at once, because it is a requested cancellation or is meant to end the program."""


def failure_of(
    error: BaseException, earlier_cancellation_count: int, *, is_clean: bool, is_in_database: bool = False, is_in_worker: bool = False
) -> Failure:
    """Returns the meaning of an attempt's exception. Call it in the task that made the attempt.

    `is_clean` is False if the action is known to have had an opportunity for an effect, as in an earlier attempt. In a TCC action
    (`is_in_database`), a violated constraint counts as the application's refusal, and only the barrier row can prove that nothing happened.
    A step that a worker executes for someone else (`is_in_worker`) has no right to end the program.
    """
    if isinstance(error, asyncio.CancelledError):
        return Failure.STOPPED if is_requested(error, earlier_cancellation_count) else Failure.UNKNOWN
    if not isinstance(error, Exception):
        return Failure.UNKNOWN if is_in_worker and not is_meant_for_program(error) else Failure.STOPPED
    if is_interruption(error):
        return Failure.UNKNOWN
    if isinstance(error, BadRequest):
        return Failure.MISUSE
    if is_application_refusal(error) or (is_in_database and _violates_constraint(error)):
        return Failure.NO_EFFECT if is_clean and not is_in_database else Failure.DECLINED
    return Failure.REJECTED if isinstance(error, Refused) else Failure.UNKNOWN


def _violates_constraint(error: BaseException | None) -> bool:
    for _ in range(CAUSE_COUNT_MAX):
        if error is None:
            break
        codes = [getattr(error, name, None) for name in ("sqlstate", "pgcode", "sqlite_errorname")]
        match error.args:
            case (int(number), str()):
                codes.append(number)
        if not VIOLATIONS.isdisjoint(codes):
            return True
        error = error.__cause__ or error.__context__
    return False
