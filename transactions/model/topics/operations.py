"""The operations and queries of the message broker, and their results. broker/machine.py applies them.

A command is a list of operations, each with its own result, so that the concurrent writes of a process share one log entry.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Self

from quorate.transactions.model.encoding import Done, Forgotten, Item, Record, Request, ResultTag, Unknown
from quorate.transactions.model.records import STATES_BY_NUMBER, State
from quorate.transactions.model.topics.records import FailedMessage, Failure, GroupState, HeldSummary, NewMessage, TopicState


class Operation(IntEnum):
    """The numeric tag that identifies an operation type. Tag values are never reused."""

    SEND = 1
    HOLD = 2
    DECIDE = 3
    JOIN = 4
    DONE = 5
    FAIL = 6
    REPLAY = 7
    REVIVE = 8
    DROP = 9
    FORGET = 10
    KEEP = 11
    PUBLISH = 12


ADDING = frozenset({Operation.SEND, Operation.HOLD, Operation.PUBLISH})
"""The operations that a cluster refuses while it is low on disk space or over its storage quota."""


class Query(IntEnum):
    """The tag of a query."""

    OUTCOME = 1
    SURVEY = 2
    DEAD = 3
    FIND = 4


# Results


class Decision(Record, tag=ResultTag.OK):
    """The result that reports the state of a transaction's messages: published (COMMITTED), dropped (ROLLED_BACK) or held (ACTIVE)."""

    state: State

    @classmethod
    def from_row(cls, row: list[Any]) -> Self:
        _, state = row
        return cls(STATES_BY_NUMBER[state])


class AlreadyDecided(Decision, tag=ResultTag.CLOSED):
    """The result for messages that arrived after their transaction was decided, and were therefore not stored."""


class Position(Record, tag=ResultTag.OK):
    """The result that reports a position in a topic."""

    sequence: int


class Changed(Record, tag=ResultTag.OK):
    """The result that reports how many dead letters were deleted or were scheduled for redelivery."""

    letter_count: int


class Overview(Record, tag=ResultTag.OK):
    """The broker's status: all topics, the oldest transactions whose messages are held, and the total memory in use."""

    topics: list[TopicState]
    held_count: int
    held: list[HeldSummary]
    size: int

    @classmethod
    def from_row(cls, row: list[Any]) -> Self:
        _, topics, held_count, held, size = row
        found = [TopicState._make((*fields, tuple(GroupState(*group) for group in groups))) for *fields, groups in topics]
        return cls(found, held_count, [HeldSummary(*each) for each in held], size)


class DeadLetters(Record, tag=ResultTag.OK):
    """The result of `ListDead`, which holds dead letters with their bodies, ordered by sequence number."""

    letters: list[FailedMessage]

    @classmethod
    def from_row(cls, row: list[Any]) -> Self:
        _, letters = row
        return cls([FailedMessage.from_row(each) for each in letters])


# Operations. All of them are idempotent.


class Send(Request[Done], tag=Operation.SEND):
    """Publishes messages. A message is skipped if its topic has already received a message with the same id."""

    messages: Sequence[Item[NewMessage]]


class Hold(Request[Done | AlreadyDecided], tag=Operation.HOLD):
    """Keeps messages invisible until their transaction is decided."""

    id: str
    worker: str
    decider: str
    """The identity of the database whose commit decides the transaction, or an empty string if the coordinator decides.

    If no decision arrives within `lasts_ms`, the leader starts a status check.
    """
    lasts_ms: int
    messages: Sequence[Item[NewMessage]]


class Decide(Request[Decision | Unknown], tag=Operation.DECIDE):
    """Makes the messages of a transaction visible, or drops them."""

    id: str
    commit: bool


class Publish(Request[Decision], tag=Operation.PUBLISH):
    """Publishes the messages of a transaction that has no other participants, and records the transaction as committed in the same step."""

    id: str
    messages: Sequence[Item[NewMessage]]


class Join(Request[Position], tag=Operation.JOIN):
    """Creates a consumer group if it does not exist. A new group starts at the oldest message."""

    topic: str
    group: str


class Acknowledge(Request[Done], tag=Operation.DONE):
    """Records that a group has consumed messages."""

    topic: str
    group: str
    generation: int
    sequences: Sequence[int]


class Fail(Request[Done], tag=Operation.FAIL):
    """Records failed deliveries and schedules the messages for redelivery."""

    topic: str
    group: str
    generation: int
    failures: Sequence[Item[Failure]]


class Replay(Request[Position], tag=Operation.REPLAY):
    """Moves a group's position, so that all messages from `sequence` onwards are delivered."""

    topic: str
    group: str
    sequence: int


class Revive(Request[Changed], tag=Operation.REVIVE):
    """Redelivers the given dead letters, or all of the group's dead letters if `sequences` is empty."""

    topic: str
    group: str
    sequences: Sequence[int]


class Drop(Request[Changed], tag=Operation.DROP):
    """Deletes the given dead letters, or all of the group's dead letters if `sequences` is empty."""

    topic: str
    group: str
    sequences: Sequence[int]


class Forget(Request[Done], tag=Operation.FORGET):
    """Removes a consumer group. If `group` is an empty string, removes the topic instead, provided that the topic has no groups."""

    topic: str
    group: str


class Keep(Request[Done], tag=Operation.KEEP):
    """Sets the retention limits for messages that every consumer group has already consumed."""

    topic: str
    kept_ms: int
    kept_count: int
    kept_bytes: int


AnyOperation = Send | Hold | Decide | Publish | Join | Acknowledge | Fail | Replay | Revive | Drop | Forget | Keep


# Queries


class GetOutcome(Request[Decision | Unknown | Forgotten], tag=Query.OUTCOME):
    """Reads the outcome of a transaction's messages."""

    id: str


class GetOverview(Request[Overview], tag=Query.SURVEY):
    """Reads topics, groups, and the held messages of at most `limit` transactions."""

    limit: int


class ListDead(Request[DeadLetters], tag=Query.DEAD):
    """Reads a group's dead letters, starting after the given sequence number."""

    topic: str
    group: str
    after: int
    limit: int


class Find(Request[Position | Unknown], tag=Query.FIND):
    """Finds the first message that was published at or after `time_ms`."""

    topic: str
    time_ms: int


AnyQuery = GetOutcome | GetOverview | ListDead | Find
