"""The queue of updates to broadcast. Each update is sent a limited number of times, and the least-sent update goes first (SWIM, section
4.1).
"""

from collections.abc import Hashable

from quorate.protocols.gossip.messages import Broadcast, size_of

BROADCAST_BYTES_MAX = 1_150
"""The maximum size of the updates in one datagram. The whole datagram then stays below 1,400 bytes, which avoids fragmentation on typical
networks.
"""
QUEUED_BROADCASTS_MAX = 10_000
"""The maximum number of queued updates. Further updates are dropped, and spread with the next full state exchange (`Sync`)."""


class BroadcastQueue:
    """A queue of broadcasts that keeps only the latest message for each subject."""

    def __init__(self) -> None:
        self._by_count: list[dict[Hashable, tuple[int, Broadcast]]] = [{}]
        """Element n holds the messages that have been sent n times, with their sizes in bytes."""
        self._count: dict[Hashable, int] = {}

    def __len__(self) -> int:
        return len(self._count)

    def put(self, subject: Hashable, message: Broadcast) -> None:
        """Queues a message, replacing any earlier message about the same subject.

        A message that is too large for a datagram is not queued. The next full state exchange (`Sync`) delivers it instead.
        """
        count = self._count.pop(subject, None)
        if count is not None:
            del self._by_count[count][subject]
        size = size_of(message)
        if size > BROADCAST_BYTES_MAX or len(self) >= QUEUED_BROADCASTS_MAX:
            return
        self._by_count[0][subject] = size, message
        self._count[subject] = 0

    def take(self, bytes_max: int, transmissions: int) -> list[Broadcast]:
        """Returns the messages for one packet. A message is removed once it has been returned `transmissions` times."""
        taken = []
        for count, waiting in enumerate(self._by_count):
            for subject, (size, message) in waiting.items():
                if size > bytes_max:
                    break
                bytes_max -= size
                taken.append((count, subject, size, message))
        for count, subject, size, message in taken:
            del self._by_count[count][subject]
            if count + 1 >= transmissions:
                del self._count[subject]
                continue
            if count + 1 == len(self._by_count):
                self._by_count.append({})
            self._by_count[count + 1][subject] = size, message
            self._count[subject] = count + 1
        return [message for *_, message in taken]
