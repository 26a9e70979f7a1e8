"""Distinguishes an action that refuses from one that has failed. Only a refusal may make a durable saga roll back."""

from quorate.errors import Refused
from quorate.interruptions import CAUSE_COUNT_MAX

VIOLATIONS = {
    *("23001", "23503", "23505", "23514", "23P01"),  # PostgreSQL
    *(1062, 1451, 1452, 3819, 4025),  # MariaDB and MySQL
    *(f"SQLITE_CONSTRAINT_{kind}" for kind in ("CHECK", "FOREIGNKEY", "PRIMARYKEY", "UNIQUE")),
}
"""The error codes of constraints that express business rules. A violation of NOT NULL means that the code and the schema differ."""


def database_failure(message: str, **details: bool) -> Refused:
    """Returns the error for a transaction that the database has failed, as opposed to a refusal by the application."""
    return Refused(message, is_database_failure=True, **details)


def is_application_refusal(error: BaseException | None) -> bool:
    """Returns True if the application has raised Refused, or its own subclass of it.

    Quorate's subclasses, such as BreakerOpen, concern one call inside a step. The step may have had effects, and a retry may succeed.
    """
    if not isinstance(error, Refused) or error.details.get("is_database_failure"):
        return False
    return type(error) is Refused or not type(error).__module__.startswith("quorate.")


def is_refusal(error: BaseException | None) -> bool:
    """Returns True if the application has raised Refused, or if a violated constraint has caused the error."""
    if is_application_refusal(error):
        return True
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
