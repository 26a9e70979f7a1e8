"""Tells the user of a command what it is waiting for.

Code that may block names its wait with `waiting_for`. Nothing is reported unless the program has asked for it with `reporting`, and then
only a wait that lasts for NOTICE_S, so a healthy cluster causes no output.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from threading import Timer

NOTICE_S = 2.0
"""How long a wait lasts before it is reported. An ordinary election is shorter."""

_reporters: list[Callable[[str], None]] = []


@contextmanager
def reporting(report: Callable[[str], None]) -> Iterator[None]:
    """Passes a line to `report` for each long wait of any thread. A wait that recurs, as in a polling loop, is reported once."""
    _reporters.append(reporter := cache(report))
    try:
        yield
    finally:
        _reporters.remove(reporter)


def is_reporting() -> bool:
    return bool(_reporters)


def report(what: str) -> None:
    """Reports a wait that has already lasted for NOTICE_S."""
    for reporter in _reporters[-1:]:
        reporter(f"waiting for {what}")


@contextmanager
def waiting_for(what: str) -> Iterator[None]:
    """Reports `what`, such as "n2 to exit", if the block is still running after NOTICE_S."""
    if not _reporters:
        yield
        return
    timer = Timer(NOTICE_S, report, [what])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
