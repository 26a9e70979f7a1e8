"""One topic, and the groups that consume it.

The rules: a group's position only moves forward, unless an operator replays; what a group has not done stays until it has, as a message of
the topic, or in the group as one to be delivered again, or as a dead letter.
"""

from bisect import bisect_left
from collections.abc import Iterable
from copy import copy

from quorate.backoff import Backoff
from quorate.transactions.topics.records import FAILURES_MAX, Failed, Failure, Message, NewMessage

MESSAGE_BYTES = 500
"""What a message takes in memory beside its texts and its body."""
KEPT_MS, KEPT_COUNT, KEPT_BYTES = 24 * 3_600_000, 100_000, 32 << 20
"""Of what every group is done with, for replays: a day's, as long as the topic holds no more than this."""
REDELIVERY_BACKOFF_MS = Backoff(500, 300_000)
"""The delays between the deliveries of a message that fails. They are part of the replicated state, so all nodes must agree on them."""
DEAD_MAX = 10_000
"""Dead letters of a group. With more, messages go on being delivered every five minutes."""
ERROR_LENGTH_MAX = 500


def cost(message: Message | NewMessage) -> int:
    """In memory, about."""
    return MESSAGE_BYTES + len(message.id) + len(message.key) + len(message.body)


class Group:
    """Consumers that share the messages of a topic: each message is for one of them."""

    __slots__ = ("dead", "failed", "generation", "position", "settled")

    def __init__(self, position: int, generation: int = 0) -> None:
        self.position = position
        """Every message before it is done, or in `failed` or `dead`."""
        self.settled: set[int] = set()
        """The same of single ones after it."""
        self.failed: dict[int, Failed] = {}
        self.dead: dict[int, Failed] = {}
        self.generation = generation
        """Rises with each replay: what consumers say of deliveries before it does not count."""

    def copy(self) -> "Group":
        other = Group(self.position, self.generation)
        other.settled, other.failed, other.dead = self.settled.copy(), self.failed.copy(), self.dead.copy()
        return other

    @property
    def letter_bytes(self) -> int:
        """The memory that its failed messages and dead letters take."""
        return sum(cost(letter.message) for letters in (self.failed, self.dead) for letter in letters.values())

    def backlog(self, next: int) -> int:
        """What it has not done of the messages before `next`."""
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
        """The memory that it frees. Also of a message that has failed meanwhile."""
        left = self.failed.pop(sequence, None) or self.dead.pop(sequence, None)
        if left is not None:
            return cost(left.message)
        self.settle(sequence)
        return 0


class Topic:
    """Its messages have sequence numbers without gaps."""

    def __init__(self, name: str, first: int = 1) -> None:
        self.name = name
        self.messages: dict[int, Message] = {}
        self.first = first
        """The oldest that is kept, if there is one."""
        self.next = first
        """The sequence number of the next one."""
        self.bytes = 0
        self.groups: dict[str, Group] = {}
        self.kept_ms, self.kept_count, self.kept_bytes = KEPT_MS, KEPT_COUNT, KEPT_BYTES

    @property
    def consumed_count(self) -> int:
        """The number of old messages that every group is done with. They are kept only for replays."""
        return min((group.position for group in self.groups.values()), default=self.first) - self.first

    @property
    def consumed_bytes(self) -> int:
        """The memory of the consumed messages, estimated from the average size."""
        return self.bytes * self.consumed_count // max(1, len(self.messages))

    def copy(self) -> "Topic":
        other = copy(self)
        other.messages, other.groups = self.messages.copy(), {name: group.copy() for name, group in self.groups.items()}
        return other

    def publish(self, now_ms: int, id: str, key: str, body: bytes) -> int:
        """The memory that it takes."""
        message = self.messages[self.next] = Message(self.next, now_ms, id, key, body)
        self.next += 1
        size = cost(message)
        self.bytes += size
        return size

    def trim(self, now_ms: int, count_max: int) -> int:
        """Remove up to `count_max` old messages; the memory that it frees. What no group has asked for yet is kept for its time."""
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
        """Records a delivery that did not succeed, and returns the memory that this takes."""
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
            group.dead[sequence] = Failed(message, count, now_ms, error[:ERROR_LENGTH_MAX])
        else:
            delay_ms = delay_ms if delay_ms >= 0 else REDELIVERY_BACKOFF_MS.delay(before)
            group.failed[sequence] = Failed(message, count, now_ms + delay_ms, error[:ERROR_LENGTH_MAX])
        if known is not None:
            return 0
        group.settle(sequence)
        return cost(message)

    def replay(self, group: Group, sequence: int) -> int:
        """From this message on; the memory that it frees."""
        group.position = min(max(sequence, self.first), self.next)
        group.settled.clear()
        group.generation += 1
        return sum(_removed(letters, [each for each in letters if each >= group.position]) for letters in (group.failed, group.dead))

    def revive(self, now_ms: int, group: Group, sequences: Iterable[int]) -> int:
        """How many dead letters are delivered again, with as many attempts as at first."""
        found = [group.dead.pop(sequence) for sequence in list(sequences) or list(group.dead) if sequence in group.dead]
        group.failed.update((letter.message.sequence, letter._replace(failure_count=0, due_ms=now_ms)) for letter in found)
        return len(found)

    def drop(self, group: Group, sequences: Iterable[int]) -> int:
        """The memory that is freed."""
        return _removed(group.dead, [sequence for sequence in list(sequences) or list(group.dead) if sequence in group.dead])

    def find(self, published_ms: int) -> int:
        """The first message of that time or later. Times rise with sequence numbers, but for a change of leader."""
        return self.first + bisect_left(range(self.first, self.next), published_ms, key=lambda each: self.messages[each].published_ms)


def _removed(letters: dict[int, Failed], sequences: Iterable[int]) -> int:
    return sum(cost(letters.pop(sequence).message) for sequence in sequences)
