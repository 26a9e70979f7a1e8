"""The interfaces to the network, the disk and the clock. Real and simulated implementations pass the same contract suites."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from quorate.protocols.core.interface import Effects
from quorate.protocols.core.messages import Message
from quorate.protocols.core.values import Entry, NodeId, Snapshot


class Transport(Protocol):
    """One-way, best-effort delivery of messages to peers.

    The queue is bounded. When it is full, the transport drops the newest message and counts the drop.
    """

    def send(self, to: NodeId, message: Message) -> None:
        """Queues a message for a peer, without blocking.

        Args:
            to: The name of the receiving node.
            message: The message to send.
        """


@dataclass(slots=True)
class Recovered:
    """The contents of a group's log at startup, from which its core is rebuilt."""

    promise: Message | None = None
    """The latest hard state, or None if none was written."""
    snapshot: Snapshot | None = None
    """The latest snapshot, or None if there is none."""
    entries: list[Entry] = field(default_factory=list)
    """The log entries."""
    storage: str = ""
    """The storage ID of the disk that holds the log, or an empty string if it is unknown."""


class Storage(Protocol):
    """The part of the durable log that belongs to one group."""

    def load(self) -> Recovered:
        """Replays all durable batches, oldest first.

        The parts of each batch are applied in this order: snapshot, truncation, hard state, entries. A later entry replaces an earlier one
        with the same index.

        Returns:
            The recovered state.
        """

    def write(self, effects: Effects, synced: Callable[[int], None]) -> None:
        """Queues one batch for writing.

        A batch with nothing to write acts as a barrier: it causes no disk write, but it is acknowledged in order. After a write fails, no
        further batches are acknowledged.

        Args:
            effects: The `Effects` object that holds the batch.
            synced: A callback that receives `effects.serial` once this batch and all earlier ones are durable. It runs in the caller's
                event loop.
        """


class Clock(Protocol):
    """A monotonic clock that keeps counting while the system is suspended.

    This is the same interface as `quorate.clock.Clock`, which pure code must not import.
    """

    def now_ms(self) -> int:
        """Returns the current time in milliseconds. Only the difference between two values is meaningful."""
