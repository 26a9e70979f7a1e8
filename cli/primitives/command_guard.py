"""Ends a process group in time, whatever becomes of the process that started it: it may be killed, or stand still.

A program of its own, which imports nothing of quorate and so starts at once. Each line of its standard input is `GROUP TERM_AT KILL_AT`, in
milliseconds of the boot clock, and replaces the last one. It says on standard output which signals it has sent. When its input ends, the
process that held the other end is dead: the group is killed, unless the last line named group 0.
"""

import os
import select
import signal
import time
from contextlib import suppress

CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def end(group: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):  # it has ended, or runs as another user by now
        os.killpg(group, number)
        os.killpg(group, signal.SIGCONT)  # one that stands still would not see it
    with suppress(BrokenPipeError):  # nobody is left to be told
        os.write(1, f"{number.name}\n".encode())


def main() -> None:
    unread = b""
    group = term_at = kill_at = 0
    is_told = False
    while True:
        now = time.clock_gettime_ns(CLOCK) // 1_000_000
        if group and now >= kill_at:
            return end(group, signal.SIGKILL)
        if group and now >= term_at and not is_told:
            is_told = True
            end(group, signal.SIGTERM)
        next_at = kill_at if is_told else term_at
        if not select.select([0], [], [], (next_at - now) / 1000 if group else None)[0]:
            continue
        if not (data := os.read(0, 4096)):
            return end(group, signal.SIGKILL) if group else None
        *lines, unread = (unread + data).split(b"\n")
        if lines:
            group, term_at, kill_at = map(int, lines[-1].split())


if __name__ == "__main__":
    main()
