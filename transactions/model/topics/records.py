"""The records in the message broker's log, which represent messages in each of their states. The module also defines the summaries that
operators see.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from quorate.transactions.model.records import GID_LENGTH

BODY_BYTES_MAX = 262_144
"""The maximum size of a message body. Larger data should be stored elsewhere, with its key in the message."""
NAME_LENGTH_MAX = 100
"""The maximum length of the name of a topic or a group, and of a message id."""
COMMAND_OPERATIONS = 500
"""The maximum number of operations that share a log entry."""
DEAD_BYTES_MAX = 3 << 20
"""The maximum size of the dead letters in one result, which must fit into a frame."""
FAILURES_MAX = 16
"""The number of failures after which a message becomes a dead letter.

With the backoff in broker/topic.py, reaching this number takes about 45 minutes.
"""
GONE = -1
"""A special value of a group's generation that tells consumers to resubscribe.

A consumer receives this value when its group has been removed or its process has been presumed dead.
"""
TRACED = b"\xc1trace "
"""The prefix of a stored body whose first line is the sender's trace context. No msgpack value begins with its first byte."""


class NewMessage(NamedTuple):
    """A message that has not been published yet."""

    topic: str
    id: str
    key: str
    body: bytes


class Message(NamedTuple):
    """A published message, which is visible to consumers."""

    sequence: int
    """The position in the topic, starting at 1."""
    published_ms: int
    """The publication time. Like all times in this module, it comes from the clock of the node that was the leader at the time."""
    id: str
    key: str
    """The ordering key, or an empty string. Messages with the same key are consumed one at a time."""
    body: bytes


class Failure(NamedTuple):
    """A consumer's report that one delivery failed."""

    sequence: int
    earlier_count: int
    """The number of earlier failures of this message. It distinguishes a retried report from a new failure."""
    delay_ms: int
    """The time until the next delivery, or -1 for exponential backoff."""
    error: str


class FailedMessage(NamedTuple):
    """A message that a group has failed to handle."""

    message: Message
    failure_count: int
    due_ms: int
    """The time of the next delivery or, for a dead letter, the time of its last failure."""
    error: str

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> FailedMessage:
        message, *others = row
        return cls(Message(*message), *others)


class HeldMessages(NamedTuple):
    """The messages of an undecided transaction, which are held back from consumers until the transaction commits."""

    id: str
    """The gid of the transaction. If the sender joined the transaction instead of beginning it, a process-specific suffix is appended."""
    worker: str
    """The id of the process that sent the messages. That process reports the decision unless it dies."""
    decider: str
    held_ms: int
    due_ms: int
    """The time after which the leader can start a status check to find out whether the transaction committed."""
    messages: tuple[NewMessage, ...]


class GroupState(NamedTuple):
    name: str
    position: int
    """The sequence number before which every message has been acknowledged, has failed or is a dead letter."""
    backlog: int
    """The number of messages that the group has not acknowledged."""
    failed_count: int
    """The number of messages in the backlog that have failed and are awaiting redelivery."""
    dead_count: int
    oldest_ms: int
    """The publication time of the oldest message in the backlog, or 0 if the backlog is empty."""


class TopicState(NamedTuple):
    name: str
    message_count: int
    size: int
    """The memory in use, in bytes."""
    next: int
    """The sequence number of the next message."""
    groups: tuple[GroupState, ...]


class HeldSummary(NamedTuple):
    """A summary of the held messages of one undecided transaction."""

    id: str
    worker: str
    decider: str
    """The identity of the deciding database, or an empty string if the coordinator decides."""
    held_ms: int
    due_ms: int
    topics: list[str]


def gid_of(id: str) -> str:
    """Returns the gid of the transaction whose messages are held under this id."""
    return id[:GID_LENGTH]


def with_trace(trace: str, body: bytes) -> bytes:
    """Returns the body to store. The trace context is omitted if the body leaves no room for it."""
    stored = b"%b%b\n%b" % (TRACED, trace.encode(), body)
    return stored if len(stored) <= BODY_BYTES_MAX else body


def split_trace(stored: bytes) -> tuple[str, bytes]:
    """Returns the trace context of a stored body, which may be empty, and the encoded body itself."""
    if not stored.startswith(TRACED):
        return "", stored
    trace, _, body = stored.removeprefix(TRACED).partition(b"\n")
    return trace.decode(errors="replace"), body
