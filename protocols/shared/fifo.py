"""FIFO channels over a network that loses, duplicates and reorders messages.

A channel is one end of a link between two nodes. It uses sequence numbers, a reorder buffer and tick-based retransmission, and it
guarantees the following:

- One end delivers exactly what the other end sent, in order, without gaps or duplicates. Otherwise the channel is marked as broken.
- Each link has a number, chosen by the node that opens it. A pair of nodes never reuses a link number. Frames of other links are ignored,
  and a new link resets both directions.
- The send buffer and the reorder buffer are bounded. A frame that would exceed the receiver's limit breaks the channel, because a correct
  sender never sends such a frame.

An engine that needs FIFO channels, such as ZAB (Junqueira et al., DSN 2011, section III), starts each frame with the fields `link,
sequence, received`. The last field is a cumulative acknowledgement for the other direction, and other messages may carry it too.

If a frame must wait for a disk sync, so must its retransmissions. Such a frame has `Frame.after_sync` set, and the caller of `overdue` must
check that flag. This module does not detect frames that can never be delivered. The engine's own timeouts do that.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace

from quorate.protocols.core import Message

# The maximum number of frames that are retransmitted at once. The rest follow when these are acknowledged. The limit is enough for one
# round trip of small frames.
RETRANSMIT_MAX = 16
# The size of the frames that are retransmitted together with the oldest one. More would stall the sender, and flood a slow link.
RETRANSMIT_BYTES_MAX = 1 << 20


@dataclass(slots=True)
class Frame:
    """A frame that the other end has not acknowledged."""

    sequence: int
    message: Message
    size: int
    after_sync: bool


class Channel:
    """One end of a link. `early_max` limits the number of out-of-order frames that are buffered."""

    __slots__ = (
        "_due",
        "_early",
        "_interval",
        "_retry_max",
        "_retry_min",
        "_unconfirmed",
        "acknowledged",
        "broken",
        "early_max",
        "link",
        "received",
        "sent",
        "unconfirmed_bytes",
    )

    def __init__(self, link: int, *, retry_ticks: int, retry_ticks_max: int, early_max: int) -> None:
        self.link = link
        self.early_max = early_max
        self.sent = 0
        """The sequence number of the last frame sent. Sequence numbers start at 1."""
        self.received = 0
        """The sequence number up to which all frames have been delivered."""
        self.acknowledged = 0
        """The value of `received` that was last sent to the other end."""
        self.unconfirmed_bytes = 0
        self.broken = ""
        """The reason why the channel is unusable, or an empty string while it works."""
        self._unconfirmed: deque[Frame] = deque()
        self._early: dict[int, Message] = {}
        self._retry_min = self._interval = retry_ticks
        self._retry_max = retry_ticks_max
        self._due = 0

    def __repr__(self) -> str:
        return f"<Channel {self.link} sent={self.sent} unconfirmed={len(self._unconfirmed)} received={self.received} {self.broken}>"

    # Sending

    def frame[*Fields, M: Message](
        self, now: int, size: int, after_sync: bool, make: Callable[[int, int, int, *Fields], M], *fields: *Fields
    ) -> M:
        """Creates the next frame and keeps it until it is acknowledged.

        `now` is the current time in ticks. `size` is the size of the frame in bytes, which counts towards the limit on unacknowledged data.
        """
        self.sent += 1
        self.acknowledged = self.received
        message = make(self.link, self.sent, self.received, *fields)
        if not self._unconfirmed:
            self._interval = self._retry_min
            self._due = now + self._interval
        self._unconfirmed.append(Frame(self.sent, message, size, after_sync))
        self.unconfirmed_bytes += size
        return message

    def has_room(self, frames_max: int, bytes_max: int) -> bool:
        """Returns True if another frame may be sent without exceeding the limits on unacknowledged frames and bytes."""
        return len(self._unconfirmed) < frames_max and self.unconfirmed_bytes < bytes_max

    def confirm(self, received: int, now: int) -> None:
        """Records the other end's acknowledgement of all frames up to the given sequence number."""
        waiting = self._unconfirmed
        if not waiting or waiting[0].sequence > received:
            return
        if received > self.sent:
            self.broken = f"frame {received} was acknowledged, but the last frame sent is {self.sent}"
            return
        while waiting and waiting[0].sequence <= received:
            self.unconfirmed_bytes -= waiting.popleft().size
        self._interval = self._retry_min
        self._due = now + self._interval

    def is_due(self, now: int) -> bool:
        return now >= self._due and bool(self._unconfirmed)

    def overdue(self, now: int) -> list[Frame]:
        """Returns the oldest unacknowledged frames if they are due for retransmission. Each retransmission doubles the interval, up to
        `retry_ticks_max`.
        """
        if not self.is_due(now):
            return []
        self._interval = min(2 * self._interval, self._retry_max)
        self._due = now + self._interval
        again = [frame for frame, _ in zip(self._unconfirmed, range(RETRANSMIT_MAX))]
        while sum(frame.size for frame in again[1:]) > RETRANSMIT_BYTES_MAX:
            again.pop()
        self.acknowledged = self.received
        for frame in again:
            # Refresh the acknowledgement. Otherwise, if both send windows were full, each end would wait forever for the other's
            # acknowledgement.
            frame.message = replace(frame.message, received=self.received)  # type: ignore[type-var]  # Every frame has this field.
        return again

    def mark_overdue(self) -> None:
        """Makes all unacknowledged frames overdue, because they were probably lost."""
        self._due = 0

    # Receiving

    def accept(self, sequence: int, message: Message) -> list[Message]:
        """Accepts a frame of this link, and returns the messages that can now be delivered in order. A broken channel delivers nothing."""
        if self.broken or sequence <= self.received:
            return []
        if sequence - self.received > self.early_max:
            self.broken = (
                f"frame {sequence} arrived while frame {self.received + 1} is missing; at most {self.early_max} frames can be buffered"
            )
            return []
        early = self._early
        if not early and sequence == self.received + 1:
            self.received = sequence
            return [message]
        early[sequence] = message
        ready: list[Message] = []
        while self.received + 1 in early:
            self.received += 1
            ready.append(early.pop(self.received))
        return ready

    @property
    def unconfirmed_count(self) -> int:
        """The number of received frames that have not been acknowledged to the other end."""
        return self.received - self.acknowledged
