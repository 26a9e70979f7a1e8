"""The permissions that operations on topics require.

The name of a topic is treated as a key in the group `_topics`. Sending requires write permission on that key, and consuming requires read
permission. An unrecognized operation requires read and write permission on the whole group.
"""

from collections.abc import Iterable, Iterator
from itertools import islice

from msgpack import unpackb

from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import BadRequest
from quorate.transactions.model.encoding import MALFORMED, SMALL_BYTES_MAX, check_shape
from quorate.transactions.model.resources import TOPICS
from quorate.transactions.model.topics.operations import Operation, Query
from quorate.transactions.node.permissions import PARTICIPANT

READS_ALL, WRITES_ALL = Permission(Verb.READ, TOPICS), Permission(Verb.WRITE, TOPICS)
ARRAYS_MAX, ELEMENTS_MAX, NEEDS_MAX = 40_000, 200_000, 4_000
"""The limits above which a command counts as unrecognized. If a batch is forbidden, the client sends its operations separately."""


def of_topic(verb: Verb, topic: object) -> Permission:
    return Permission.of_key(verb, TOPICS, str(topic).encode())


def of_command(command: bytes) -> Iterable[Permission]:
    try:
        check_shape(command, "", arrays_max=ARRAYS_MAX, elements_max=ELEMENTS_MAX)
        needs = list(islice((need for operation in unpackb(command) for need in _of_operation(operation)), NEEDS_MAX + 1))
        return (dict.fromkeys(needs) or PARTICIPANT) if len(needs) <= NEEDS_MAX else (READS_ALL, WRITES_ALL)
    except (*MALFORMED, BadRequest):
        return READS_ALL, WRITES_ALL


def of_query(query: bytes) -> Iterable[Permission]:
    try:
        asked = unpackb(query[:SMALL_BYTES_MAX])
    except MALFORMED:
        asked = None
    match asked:
        case [Query.DEAD | Query.FIND, str(topic), *_]:
            return (of_topic(Verb.READ, topic),)
        case [Query.OUTCOME, _]:
            return PARTICIPANT
    return (READS_ALL,)


def _of_operation(operation: object) -> Iterator[Permission]:
    match operation:
        case [Operation.SEND | Operation.HOLD | Operation.PUBLISH as number, *_, list(rows)]:
            for topic in {topic: None for topic, *_ in rows}:
                yield of_topic(Verb.WRITE, topic)
            if number != Operation.SEND:
                yield from PARTICIPANT
        case [Operation.DECIDE, *_]:
            yield from PARTICIPANT
        case [Operation.JOIN | Operation.DONE | Operation.FAIL, topic, *_]:
            yield of_topic(Verb.READ, topic)
        case [Operation.REPLAY | Operation.REVIVE | Operation.DROP | Operation.FORGET | Operation.KEEP, topic, *_]:
            yield of_topic(Verb.READ, topic)
            yield of_topic(Verb.WRITE, topic)
        case _:
            raise ValueError("unknown operation in a request to the topics service")
