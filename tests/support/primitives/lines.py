"""Counts the lines of Quorate that Python executes: a measure of CPU work that does not depend on the machine."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass
class Lines:
    count: int = 0


@contextmanager
def counting_lines() -> Iterator[Lines]:
    lines = Lines()

    def trace(frame, event: str, _: object):
        if event == "call" and not frame.f_globals.get("__name__", "").startswith("quorate."):
            return None
        lines.count += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield lines
    finally:
        sys.settrace(before)
