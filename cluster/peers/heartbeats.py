"""Coalesces the heartbeats that different groups send to one peer at the same time into a single frame.

The frame has one row per heartbeat, with every field of the message, such as the term and the commit index. Each heartbeat is delivered to
its group's protocol core exactly as if it had arrived alone, and is checked against that group's term. The presence or absence of a group
in a frame has no meaning.

CockroachDB coalesces the heartbeats of its ranges in the same way, but delays them until the store's next timer. Quorate adds no delay. All
groups share one tick counter and send heartbeats on the same ticks (`TermOptions.heartbeats_aligned`), so a single pass of the scheduler
(turns.py) produces all heartbeats.

Wire format: ["b", [tag, crc32, rows]], where rows = msgpack [[group, *fields of the message], ...].
"""

import asyncio
import zlib
from collections.abc import Callable, Iterator

from msgpack import Packer, unpackb

from quorate.cluster.wire.codec import encode, schema_of
from quorate.cluster.wire.dispatch import NOTIFICATION, pack
from quorate.cluster.wire.stream import StreamFlusher
from quorate.protocols.core import TAGS, Message

ROWS_MAX = 4096
"""The maximum number of heartbeats in one frame.

A full frame is about 100 kB, so it delays later frames by less than a millisecond even on a slow network.
"""

_pack_rows: Callable[[object], bytes] = Packer(autoreset=True).pack


class HeartbeatBatch:
    """Collects the heartbeats and heartbeat responses for one peer during a scheduler pass, and sends one frame per message type."""

    def __init__(self, outbox: StreamFlusher, send: Callable[[bytes], None]) -> None:
        self._outbox = outbox
        self._send = send
        self._waiting: dict[type[Message], list[tuple[str, Message]]] = {}

    def add(self, group: str, message: Message) -> None:
        if not self._waiting:
            self._outbox.add(self, asyncio.get_running_loop())
        self._waiting.setdefault(type(message), []).append((group, message))

    def flush(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for kind, rows in waiting.items():
            for first in range(0, len(rows), ROWS_MAX):
                part = rows[first : first + ROWS_MAX]
                self._send(pack_heartbeats(kind, part) if len(part) > 1 else pack_message(*part[0]))


def pack_message(group: str, message: Message, sequence: int = 0) -> bytes:
    """Packs a single message into its own frame. `sequence` is the position of the sender's log, or 0 to omit it (clone_detection.py)."""
    payload = encode(message)
    if sequence:
        return pack((NOTIFICATION, "m", (group, zlib.crc32(payload) ^ sequence, payload, sequence)))
    return pack((NOTIFICATION, "m", (group, zlib.crc32(payload), payload)))


def pack_heartbeats(kind: type[Message], rows: list[tuple[str, Message]]) -> bytes:
    """Packs messages of the same type into one frame. `rows` contains pairs of group name and message."""
    row = schema_of(kind).row
    payload = _pack_rows([(group, *row(message)) for group, message in rows])
    return pack((NOTIFICATION, "b", (kind.tag, zlib.crc32(payload), payload)))


def unpack_heartbeats(tag: int, payload: bytes) -> Iterator[tuple[str, Message]]:
    """Yields a pair of group name and message for each heartbeat in a frame. Raises `ValueError` if the frame is malformed."""
    kind = TAGS.get(tag)
    if kind is None or not kind.is_heartbeat:
        raise ValueError(f"a heartbeat frame can contain only heartbeats; messages with tag {tag} cannot be coalesced into one")
    try:
        rows = unpackb(payload, use_list=False, raw=False)
    except ValueError as problem:
        raise ValueError(f"the heartbeats in the frame are not valid msgpack: {str(problem) or type(problem).__name__}") from None
    if type(rows) is not tuple:
        raise ValueError(f"expected a list of heartbeats in the form [group, *fields], got {type(rows).__name__}")
    build = schema_of(kind).build
    for row in rows:
        if type(row) is not tuple or not row or type(row[0]) is not str:
            raise ValueError(f"expected a heartbeat in the form [group, *fields], got {row!r:.100}")
        yield row[0], build(row[1:])
