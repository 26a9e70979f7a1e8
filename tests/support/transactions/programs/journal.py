"""The evidence about one run of a program: what the program observed, and what it left behind."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import NamedTuple

WORLD = 0
"""The id of the events that concern every running program."""


class What(StrEnum):
    # A statement. The detail of an end is the exception, if there was one.
    STARTED = auto()
    BODY_STARTED = auto()
    BODY_ENDED = auto()
    ENDED = auto()
    # Further observations of the program
    GID = auto()
    REPORTED = auto()
    UNFLUSHED = auto()
    # The airline, which is the external system of the saga steps
    BOOKED = auto()
    ABANDONED = auto()
    """The step was cancelled during its request, which the airline can still carry out at any time."""
    # Handlers
    COMPENSATING = auto()
    COMPENSATED = auto()
    """The detail lists the rows that the handler saw in the AT database."""
    CONFIRMED = auto()
    NEXT_HOLDER = auto()
    """Another process has acquired the lock. The detail lists the rows that it saw."""
    FAULT = auto()


class Event(NamedTuple):
    id: int
    what: What
    detail: str = ""


Record = Callable[[Event], None]


@dataclass
class Evidence:
    events: list[Event]
    visible: list[int] = field(default_factory=list)
    """The ids of the effects in the databases, keys and topics, once for each occurrence."""
    confirmed: list[int] = field(default_factory=list)
    """The ids of the TCC actions, once for each confirmation that has committed."""
    outcomes: dict[str, str] = field(default_factory=dict)
    """What another process reports for each gid in the end."""
    leftovers: list[str] = field(default_factory=list)
    """Everything that is still running, prepared, locked or checked out."""
