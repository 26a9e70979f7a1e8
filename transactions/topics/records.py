"""What the log of topics holds: messages in each of their states, and the summaries that operators get."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from quorate.transactions.records import GID_LENGTH

BODY_BYTES_MAX = 262_144
"""Of one message: larger data belongs into a store, and its key into the message."""
FAILURES_MAX = 16
"""Then a message is a dead letter: after some 45 minutes, by the delays of broker/topic.py."""
GONE = -1
"""In place of a generation: the group was removed, or the process was taken for dead. Its consumers have to begin anew."""


class NewMessage(NamedTuple):
    """A message that is not published yet."""

    topic: str
    id: str
    key: str
    body: bytes


class Message(NamedTuple):
    """One that consumers see."""

    sequence: int
    """Its place in the topic, from 1."""
    published_ms: int
    """By the clock of the node that led then, as all times here."""
    id: str
    key: str
    """Messages with the same key are consumed one after the other; empty for none."""
    body: bytes


class Failure(NamedTuple):
    """A consumer's report that one delivery failed."""

    sequence: int
    earlier_count: int
    """The failures of this message before this one, which tells a repeated report from a further failure."""
    delay_ms: int
    """The time until the next delivery, or -1 for exponential backoff."""
    error: str


class Failed(NamedTuple):
    """A message that a group could not consume yet."""

    message: Message
    failure_count: int
    due_ms: int
    """When it is delivered again; of a dead letter, when it died."""
    error: str

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> "Failed":
        message, *others = row
        return cls(Message(*message), *others)


class Held(NamedTuple):
    """The messages of a transaction that is not decided: half messages."""

    id: str
    """That of the transaction; for a process that has joined it, with a suffix of its own."""
    worker: str
    """The process that will tell the decision, as long as it lives."""
    decider: str
    held_ms: int
    due_ms: int
    """When others may ask for the decision."""
    messages: tuple[NewMessage, ...]


class GroupState(NamedTuple):
    name: str
    position: int
    """Every message before it is done, or failed, or a dead letter."""
    backlog: int
    """Messages that it has not done."""
    failed_count: int
    """Those of them that failed and are delivered again."""
    dead_count: int
    oldest_ms: int
    """When the oldest of the backlog was published; 0 if there is none."""


class TopicState(NamedTuple):
    name: str
    message_count: int
    size: int
    """Bytes in memory."""
    next: int
    """The sequence number of the next message."""
    groups: tuple[GroupState, ...]


class Waiting(NamedTuple):
    """Messages whose transaction is not decided."""

    id: str
    worker: str
    decider: str
    """The identity of the database that decides; empty for the coordinator."""
    held_ms: int
    due_ms: int
    topics: list[str]


def gid_of(id: str) -> str:
    """The transaction whose messages are held under this id."""
    return id[:GID_LENGTH]
