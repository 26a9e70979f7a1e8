"""One topic and its consumer groups.

Invariants:

- A group's position only moves forward, unless an operator replays messages.
- A message is retained until the group has acknowledged it. Until then, it is stored in the topic, as a pending redelivery, or as a dead
  letter.
"""

from bisect import bisect_left
from collections.abc import Iterable

from quorate.backoff import Backoff
from quorate.transactions.model.topics.records import FAILURES_MAX, FailedMessage, Failure, Message, NewMessage

MESSAGE_BYTES = 500
"""The memory overhead of a message, excluding its id, key and body."""
KEPT_MS, KEPT_COUNT, KEPT_BYTES = 24 * 3_600_000, 100_000, 32 << 20
"""The default limits on the age, number and total size of a topic's messages.

Messages that have been consumed are retained for replays until the topic exceeds one of these limits.
"""
TIME_MS_MAX = (1 << 64) - 1
"""The latest time that a snapshot can hold."""
REDELIVERY_BACKOFF_MS = Backoff(500, 300_000)
"""The backoff between deliveries of a failing message. It affects the replicated state, so it must be the same on all nodes."""
DEAD_MAX = 10_000
"""The maximum number of dead letters per group. At this limit, failing messages keep being redelivered every five minutes."""
ERROR_LENGTH_MAX = 500


def cost(message: Message | NewMessage) -> int:
    """Returns the approximate memory that a message uses."""
    return MESSAGE_BYTES + len(message.id) + len(message.key) + len(message.body)


class Group:
    """A consumer group. Each message of the topic is delivered to one of the group's consumers."""

    __slots__ = ("dead", "failed", "generation", "position", "settled")

    def __init__(self, position: int, generation: int = 0) -> None:
        self.position = position
        """The sequence number of the first message that is not settled. A message is settled once it is acknowledged or moved to `failed`
        or `dead`.
        """
        self.settled: set[int] = set()
        """The sequence numbers after `position` whose messages have been acknowledged or moved to `failed` or `dead`."""
        self.failed: dict[int, FailedMessage] = {}
        self.dead: dict[int, FailedMessage] = {}
        self.generation = generation
        """A counter that each replay increments. Acknowledgements and failures from an earlier generation are ignored."""

    @property
    def letter_bytes(self) -> int:
        """The memory that the group's failed messages and dead letters use."""
        return sum(cost(letter.message) for letters in (self.failed, self.dead) for letter in letters.values())

    def backlog(self, next: int) -> int:
        """Returns the number of messages that the group has not acknowledged, excluding dead letters. The `next` argument is the topic's
        next sequence number.
        """
        return next - self.position - len(self.settled) + len(self.failed)

    def has_settled(self, sequence: int) -> bool:
        return sequence < self.position or sequence in self.settled

    def settle(self, sequence: int) -> None:
        if sequence != self.position:
            if sequence > self.position:
                self.settled.add(sequence)
            return
        self.position += 1
        while self.settled and self.position in self.settled:
            self.settled.remove(self.position)
            self.position += 1

    def done(self, sequence: int) -> int:
        """Acknowledges a message, even if it has been marked as failed in the meantime. Returns the number of bytes freed."""
        left = self.failed.pop(sequence, None) or self.dead.pop(sequence, None)
        if left is not None:
            return cost(left.message)
        self.settle(sequence)
        return 0


class Topic:
    """A topic, whose messages have consecutive sequence numbers."""

    def __init__(self, name: str, first: int = 1) -> None:
        self.name = name
        self.messages: dict[int, Message] = {}
        self.first = first
        """The sequence number of the oldest retained message, if there is one."""
        self.next = first
        """The sequence number of the next message."""
        self.bytes = 0
        self.groups: dict[str, Group] = {}
        self.kept_ms, self.kept_count, self.kept_bytes = KEPT_MS, KEPT_COUNT, KEPT_BYTES

    @property
    def consumed_count(self) -> int:
        """The number of old messages that every group has consumed. They are retained only for replays."""
        return min((group.position for group in self.groups.values()), default=self.first) - self.first

    @property
    def consumed_bytes(self) -> int:
        """The memory that the consumed messages use, estimated from the average message size."""
        return self.bytes * self.consumed_count // max(1, len(self.messages))

    def publish(self, now_ms: int, id: str, key: str, body: bytes) -> int:
        """Appends a message, and returns the number of bytes of memory that it uses."""
        message = self.messages[self.next] = Message(self.next, now_ms, id, key, body)
        self.next += 1
        size = cost(message)
        self.bytes += size
        return size

    def trim(self, now_ms: int, count_max: int) -> int:
        """Removes up to `count_max` old messages, and returns the number of bytes freed.

        In a topic without groups, messages are removed only when their retention period has passed.
        """
        freed, end = 0, self.first + count_max
        while self.first < end:
            oldest = self.messages.get(self.first)
            if oldest is None:
                break
            is_old = oldest.published_ms <= now_ms - self.kept_ms
            if not is_old and (not self.groups or (len(self.messages) <= self.kept_count and self.bytes <= self.kept_bytes)):
                break
            if self._is_unconsumed(self.first):
                break
            del self.messages[self.first]
            self.first += 1
            freed += cost(oldest)
        self.bytes -= freed
        return freed

    def _is_unconsumed(self, sequence: int) -> bool:
        return any(group.position <= sequence for group in self.groups.values())

    def fail(self, now_ms: int, group: Group, failure: Failure) -> int:
        """Records a failed delivery, and returns the number of additional bytes of memory used."""
        sequence, before, delay_ms, error = failure
        known = group.failed.get(sequence)
        if known is None and group.has_settled(sequence):
            return 0
        message = known.message if known is not None else self.messages.get(sequence)
        if message is None or before != (known.failure_count if known is not None else 0):
            return 0
        count = before + 1
        if count >= FAILURES_MAX and len(group.dead) < DEAD_MAX:
            group.failed.pop(sequence, None)
            group.dead[sequence] = FailedMessage(message, count, now_ms, error[:ERROR_LENGTH_MAX])
        else:
            delay_ms = delay_ms if delay_ms >= 0 else REDELIVERY_BACKOFF_MS.delay(before)
            group.failed[sequence] = FailedMessage(message, count, min(now_ms + delay_ms, TIME_MS_MAX), error[:ERROR_LENGTH_MAX])
        if known is not None:
            return 0
        group.settle(sequence)
        return cost(message)

    def replay(self, group: Group, sequence: int) -> int:
        """Moves the group's position to `sequence`, and returns the number of bytes freed."""
        group.position = min(max(sequence, self.first), self.next)
        group.settled.clear()
        group.generation += 1
        return sum(_removed(letters, [each for each in letters if each >= group.position]) for letters in (group.failed, group.dead))

    def revive(self, now_ms: int, group: Group, sequences: Iterable[int]) -> int:
        """Schedules dead letters for redelivery and resets their failure counts. Returns the number of dead letters that were scheduled."""
        found = [group.dead.pop(sequence) for sequence in list(sequences) or list(group.dead) if sequence in group.dead]
        group.failed.update((letter.message.sequence, letter._replace(failure_count=0, due_ms=now_ms)) for letter in found)
        return len(found)

    def drop(self, group: Group, sequences: Iterable[int]) -> int:
        """Deletes dead letters, and returns the number of bytes freed."""
        return _removed(group.dead, {sequence for sequence in list(sequences) or group.dead if sequence in group.dead})

    def find(self, published_ms: int) -> int:
        """Returns the sequence number of the first message that was published at or after the given time.

        Publication times increase with sequence numbers, except possibly across a leader change.
        """
        return self.first + bisect_left(range(self.first, self.next), published_ms, key=lambda each: self.messages[each].published_ms)


def _removed(letters: dict[int, FailedMessage], sequences: Iterable[int]) -> int:
    return sum(cost(letters.pop(sequence).message) for sequence in sequences)
