"""Frames in flight, and those that are delivered after the connection that they were sent on has ended.

The rule: on a link that carries messages, what is under way when a connection ends arrives on the next one of the same two: same storages,
same incarnation of the source. No other connection gets it: a replaced disk must not receive messages meant for the old one."""

from collections.abc import Iterable
from dataclasses import dataclass

from quorate.testkit.proxy.framing import Frame

UNDELIVERED_MAX = 10_000
UNDELIVERED_BYTES_MAX = 32 << 20
"""As much as one connection may have under way."""


@dataclass(slots=True)
class FrameInFlight:
    """One copy of a frame under way."""

    number: int
    frame: Frame
    data: bytes
    put_ns: int
    due_ns: int
    torn: bool = False

    def lose(self) -> None:
        """It will not arrive."""
        if self.frame.tapped_frame is not None:
            self.frame.tapped_frame.lost()


class UndeliveredFrames:
    """Of one link."""

    def __init__(self) -> None:
        self._waiting: list[tuple[object, FrameInFlight]] = []
        self._size = 0

    def add(self, identity: object, frame_copies: Iterable[FrameInFlight]) -> int:
        """Keep what may arrive later. How many are lost instead: handshakes, torn frames, what is too much."""
        lost = 0
        for frame_copy in frame_copies:
            fits = len(self._waiting) < UNDELIVERED_MAX and self._size + len(frame_copy.data) <= UNDELIVERED_BYTES_MAX
            if fits and frame_copy.frame.handshake is None and not frame_copy.torn:
                self._waiting.append((identity, frame_copy))
                self._size += len(frame_copy.data)
            else:
                frame_copy.lose()
                lost += 1
        return lost

    def take(self, identity: object, now_ns: int) -> tuple[list[FrameInFlight], int]:
        """Those of these two that are still to come, and how many of the others are lost now."""
        waiting, self._waiting, self._size = self._waiting, [], 0
        taken: list[FrameInFlight] = []
        for whose, frame_copy in waiting:
            if whose == identity and frame_copy.due_ns >= now_ns:
                taken.append(frame_copy)
            else:
                frame_copy.lose()
        return taken, len(waiting) - len(taken)
