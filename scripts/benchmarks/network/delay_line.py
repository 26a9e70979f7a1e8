"""Copies frames between two TAP devices after a constant delay, since not every kernel has netem.

Usage: delay_line.py DELAY_MS DESCRIPTOR DESCRIPTOR. TCP's window bounds the frames that wait here.
"""

import os
import select
import sys
import time
from collections import deque
from contextlib import suppress

FRAME_BYTES_MAX = 2048


def forward(delay_s: float, one: int, other: int) -> None:
    waiting: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for source in select.select([one, other], [], [], timeout_s)[0]:
            waiting.append((time.monotonic() + delay_s, other if source == one else one, os.read(source, FRAME_BYTES_MAX)))
        while waiting and waiting[0][0] <= time.monotonic():
            _, target, frame = waiting.popleft()
            with suppress(OSError):  # The device is not up yet.
                os.write(target, frame)


if __name__ == "__main__":
    forward(float(sys.argv[1]) / 1000, int(sys.argv[2]), int(sys.argv[3]))
