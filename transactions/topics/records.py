"""What the log of topics holds: the operations that change them, and what is remembered of each message."""

from enum import IntEnum
from typing import NamedTuple

from quorate.transactions.records import GID_LENGTH

BODY_BYTES_MAX = 262_144
"""Of one message: larger data belongs into a store, and its key into the message."""
FAILURES_MAX = 16
"""Then a message is a dead letter: after some 45 minutes, by the delays of broker/topic.py."""
GONE = -1
"""In place of a generation: the group was removed, or the process was taken for dead. Its consumers have to begin anew."""


class Operation(IntEnum):
    """The first field of an operation. A command is a list of them, each with its own answer: what a process writes at the same time shares
    an entry of the log. A number is never reused."""

    SEND = 1
    """[[topic, id, key, body], ...]: publish those whose id the topic does not know."""
    HOLD = 2
    """[id, worker, decider, lasts_ms, [[topic, id, key, body], ...]]: keep the messages invisible until their transaction is decided.
    `decider` is the identity of the database whose commit decides it, or empty for the coordinator; after `lasts_ms` it is asked."""
    DECIDE = 3
    """[id, commit]: make the messages of a transaction visible, or drop them."""
    JOIN = 4
    """[topic, group]: a group that is new begins with the oldest message."""
    DONE = 5
    """[topic, group, generation, [sequence, ...]]"""
    FAIL = 6
    """[topic, group, generation, [[sequence, failures before, delay_ms or -1, error], ...]]: deliver them again later."""
    REPLAY = 7
    """[topic, group, sequence]: deliver everything from there on, again or for the first time."""
    REVIVE = 8
    """[topic, group, [sequence, ...]]: deliver dead letters once more; all, if none is named."""
    DROP = 9
    """[topic, group, [sequence, ...]]: forget dead letters; all, if none is named."""
    FORGET = 10
    """[topic, group]: remove a group, or with an empty name a topic that has none."""
    KEEP = 11
    """[topic, milliseconds, count, bytes]: how much is kept of what every group is done with."""
    PUBLISH = 12
    """[id, [[topic, id, key, body], ...]]: HOLD and DECIDE at once, of a transaction that has only messages."""


ADDING = frozenset({Operation.SEND, Operation.HOLD, Operation.PUBLISH})
"""The operations that a cluster refuses while it is low on disk or over its storage quota."""


class Query(IntEnum):
    """The first field of a query."""

    OUTCOME = 1
    """[id]: [OK, state] of a transaction that had messages; [UNKNOWN], or [FORGOTTEN] if it may have been one."""
    SURVEY = 2
    """[limit]: topics, groups and messages that wait for their transaction."""
    DEAD = 3
    """[topic, group, after sequence, limit]: dead letters with their bodies."""
    FIND = 4
    """[topic, time_ms]: the sequence number of the first message that was published then or later."""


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


class Failed(NamedTuple):
    """A message that a group could not consume yet."""

    message: Message
    failure_count: int
    due_ms: int
    """When it is delivered again; of a dead letter, when it died."""
    error: str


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
    rows: tuple[tuple[str, str, str, bytes], ...]
    """Topic, id, key and body of each."""


def gid_of(id: str) -> str:
    """The transaction whose messages are held under this id."""
    return id[:GID_LENGTH]
