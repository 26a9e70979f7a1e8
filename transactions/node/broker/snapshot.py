"""The snapshot format of topics: a stream of msgpack values in which each header gives the number of rows that follow it."""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from msgpack import packb

from quorate.transactions.model.topics.records import FailedMessage, HeldMessages, Message, NewMessage
from quorate.transactions.node.broker.topic import Group, Topic, cost
from quorate.transactions.node.coordinator.machine import snapshot_values
from quorate.transactions.node.coordinator.outcomes import Outcomes

SLICE_ITEMS, SLICE_BYTES = 500, 65_536
"""The maximum number of rows in one slice of a snapshot, and the approximate maximum size of a slice in bytes."""
SNAPSHOT_VERSION = 3
"""The latest snapshot format. For older releases, format 1 is written until the log has a clock, and 2 until an id has a checksum."""


class Header(NamedTuple):
    """The header record of a snapshot. The topics, the held messages, the outcomes and the message ids follow it."""

    version: int
    topic_count: int
    held_count: int
    forgotten_ms: int
    outcome_count: int
    id_count: int
    clock_row: Sequence[int] = ()
    """See `Outcomes.clock_row`. Format 1 does not have this field."""


class TopicHeader(NamedTuple):
    """The record that begins a topic's section in a snapshot. The topic's messages and consumer groups follow it."""

    name: str
    first: int
    next: int
    kept_ms: int
    kept_count: int
    kept_bytes: int
    group_count: int


class GroupHeader(NamedTuple):
    """The record that begins a consumer group's section in a snapshot. The group's settled sequence numbers, failed messages and dead
    letters follow it.
    """

    name: str
    position: int
    generation: int
    settled_count: int
    failed_count: int
    dead_count: int


class Snapshot(NamedTuple):
    """The replicated state of a TopicsMachine."""

    topics: dict[str, Topic]
    held: dict[str, HeldMessages]
    outcomes: Outcomes
    ids: dict[tuple[str, str], int]
    checksums: dict[tuple[str, str], int]

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """Copies the state, and returns the function that encodes the copy."""
        topics = list(map(_freeze_topic, self.topics.values()))
        held, outcomes, ids = self.held.copy(), self.outcomes.copy(), self.ids.copy()
        checksums = self.checksums.copy()

        def encode() -> Iterator[bytes]:
            version = SNAPSHOT_VERSION if checksums else 2
            header = Header(version, len(topics), len(held), outcomes.forgotten_ms, len(outcomes), len(ids), outcomes.clock_row)
            yield packb(header if header.clock_row else header._replace(version=1)[:-1])
            for encode_topic in topics:
                yield from encode_topic()
            yield from _sliced(held.values())
            yield from outcomes.encode(SLICE_ITEMS)
            yield from _sliced((*known, at_ms, checksums[known]) if known in checksums else (*known, at_ms) for known, at_ms in ids.items())

        return encode


def _freeze_topic(topic: Topic) -> Callable[[], Iterator[bytes]]:
    header = TopicHeader(topic.name, topic.first, topic.next, topic.kept_ms, topic.kept_count, topic.kept_bytes, len(topic.groups))
    messages = list(topic.messages.values())
    # There can be 100,000 groups, so their empty collections are not copied.
    groups = [
        (name, each.position, each.generation, [*each.settled], [*each.failed.values()], [*each.dead.values()])
        if each.settled or each.failed or each.dead
        else (name, each.position, each.generation, (), (), ())
        for name, each in topic.groups.items()
    ]

    def encode() -> Iterator[bytes]:
        yield packb(header)
        yield from _sliced(messages)
        for name, position, generation, settled, failed, dead in groups:
            yield packb(GroupHeader(name, position, generation, len(settled), len(failed), len(dead)))
            for rows in sorted(settled), failed, dead:
                yield from _sliced(rows)

    return encode


def decode(chunks: Iterable[bytes]) -> Generator[None, None, tuple[Snapshot, int]]:
    """Reads a snapshot incrementally. Returns a pair: the `Snapshot`, and the number of bytes of memory that its messages use."""
    stream = snapshot_values(chunks, "topics")
    header = Header(*next(stream))
    if header.version not in range(1, SNAPSHOT_VERSION + 1):
        raise ValueError(f"cannot read a topics snapshot in format {header.version}; this release reads formats up to {SNAPSHOT_VERSION}")
    topics, held, size = {}, {}, 0
    for _ in range(header.topic_count):
        start = TopicHeader(*next(stream))
        topic = topics[start.name] = Topic(start.name, start.first)
        topic.next, topic.kept_ms, topic.kept_count, topic.kept_bytes = start.next, start.kept_ms, start.kept_count, start.kept_bytes
        for message in map(Message._make, (yield from _rows(stream, start.next - start.first))):
            topic.messages[message.sequence] = message
            topic.bytes += cost(message)
        size += topic.bytes
        for _ in range(start.group_count):
            counts = GroupHeader(*next(stream))
            group = topic.groups[counts.name] = Group(counts.position, counts.generation)
            group.settled.update((yield from _rows(stream, counts.settled_count)))
            for letters, count in ((group.failed, counts.failed_count), (group.dead, counts.dead_count)):
                for letter in map(FailedMessage.from_row, (yield from _rows(stream, count))):
                    letters[letter.message.sequence] = letter
            size += group.letter_bytes
    for id, worker, decider, held_ms, due_ms, messages in (yield from _rows(stream, header.held_count)):
        held[id] = HeldMessages(id, worker, decider, held_ms, due_ms, tuple(map(NewMessage._make, messages)))
        size += sum(map(cost, held[id].messages))
    outcomes = Outcomes(header.forgotten_ms, *header.clock_row)
    while len(outcomes) < header.outcome_count:
        outcomes.extend(next(stream))
        yield
    ids, checksums = {}, {}
    for name, id, published_ms, *checksum in (yield from _rows(stream, header.id_count)):
        ids[known := (name, id)] = published_ms
        if checksum:
            checksums[known] = checksum[0]
    return Snapshot(topics, held, outcomes, ids, checksums), size


def _sliced(rows: Iterable[object]) -> Iterator[bytes]:
    """Yields the rows as concatenated msgpack values, in slices that `_rows` reads back."""
    some, size = [], 0
    for row in rows:
        packed: bytes = packb(row)
        some.append(packed)
        size += len(packed)
        if size >= SLICE_BYTES or len(some) >= SLICE_ITEMS:
            yield b"".join(some)
            some, size = [], 0
    yield b"".join(some)


def _rows(stream: Iterator[Any], count: int) -> Generator[None, None, list[Any]]:
    found: list[Any] = []
    while len(found) < count:
        found += islice(stream, min(SLICE_ITEMS, count - len(found)))
        yield
    return found
