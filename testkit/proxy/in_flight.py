"""Frames in flight, including those that are delivered after their original connection has closed.

On a link in message mode, frames that are in flight when a connection closes are delivered on the next connection between the same two
nodes. This happens only if both nodes still have the same storage IDs and the source has not restarted. A node whose disk was replaced must
not receive messages that were sent before the replacement.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from quorate.testkit.proxy.framing import Frame

UNDELIVERED_MAX = 10_000
UNDELIVERED_BYTES_MAX = 32 << 20
"""The maximum total size of the frames that wait for a link's next connection. It equals the amount that one connection can
have in flight.
"""


@dataclass(slots=True)
class FrameInFlight:
    """One in-flight copy of a frame."""

    number: int
    frame: Frame
    data: bytes
    put_ns: int
    due_ns: int
    torn: bool = False
    sequence: int = 0
    """The position of the frame among all frames of its link. Unlike `number`, it does not restart with each fault."""
    effects: Counter[str] = field(default_factory=Counter)
    """The effects of the fault that decided how this copy is delivered. That fault may have ended by the time of the delivery."""
    is_reordered: bool = False
    """True if the fault held this copy back so that later frames would overtake it."""
    trickles: bool = False
    """True if a bandwidth limit spreads the frame over several packets. `due_ns` is then the arrival time of the first one."""

    def lose(self) -> None:
        """Records that this copy will not arrive."""
        if self.frame.tapped_frame is not None:
            self.frame.tapped_frame.lost()


class UndeliveredFrames:
    """The frames of one link that are waiting for its next connection."""

    def __init__(self) -> None:
        self._waiting: list[tuple[object, FrameInFlight]] = []
        self._size = 0

    def add(self, identity: object, frame_copies: Iterable[FrameInFlight]) -> int:
        """Keeps frames for delivery on the next connection, and returns the number of frames that are dropped instead.

        Handshake frames, truncated frames and frames that exceed the limits are dropped.
        """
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
        """Removes all waiting frames and returns a pair: the frames to deliver, and the number of dropped frames.

        A frame is delivered only if it is not yet overdue, and if its original connection had the same storage IDs and source incarnation
        (`identity`) as the new connection.
        """
        waiting, self._waiting, self._size = self._waiting, [], 0
        taken: list[FrameInFlight] = []
        for whose, frame_copy in waiting:
            if whose == identity and frame_copy.due_ns >= now_ns:
                taken.append(frame_copy)
            else:
                frame_copy.lose()
        return taken, len(waiting) - len(taken)
