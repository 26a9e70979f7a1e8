"""Encodes large protobuf messages in slices, so that a response of any size does not block the event loop."""

from collections.abc import Generator, Iterable, Iterator
from functools import cache
from typing import Any

from quorate.cluster.etcd.messages import Message

SLICE_BYTES = 128 * 1024
SLICE_ITEMS_MAX = 128
"""A slice ends after `SLICE_BYTES` or after this many items of a list. Either takes well under a millisecond."""

_LENGTH_DELIMITED = 2


def is_repeated(field: Any) -> bool:
    """Returns True for a repeated field. protobuf 7 has removed `label`, and protobuf 5 does not have `is_repeated`."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED)


@cache
def can_be_large(descriptor: Any) -> bool:
    """Returns True if a message of this type can contain a list, at any depth."""
    fields = descriptor.fields
    return any(map(is_repeated, fields)) or any(field.message_type and can_be_large(field.message_type) for field in fields)


def in_slices(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Joins consecutive parts into slices of a bounded size."""
    batch: list[bytes] = []
    size_bytes = 0
    for part in parts:
        batch.append(part)
        size_bytes += len(part)
        if size_bytes >= SLICE_BYTES or len(batch) == SLICE_ITEMS_MAX:
            yield b"".join(batch)
            batch, size_bytes = [], 0
    if batch:
        yield b"".join(batch)


def protobuf_slices(message: Message) -> Generator[int, None, list[bytes]]:
    """Returns the encoding of a message as a list of pieces. After each slice of work, it yields the number of bytes that it has added."""
    pieces: list[bytes] = []
    for field, value in message.ListFields():
        items = value if is_repeated(field) else [value]
        tag = _varint(field.number << 3 | _LENGTH_DELIMITED)
        if field.message_type and can_be_large(field.message_type):
            for item in items:
                inner = yield from protobuf_slices(item)
                prefix = tag + _varint(sum(map(len, inner)))
                pieces += (prefix, *inner)
                yield len(prefix)
            continue
        if field.message_type:
            parts = (tag + _varint(len(encoded)) + encoded for encoded in (item.SerializeToString() for item in items))
        else:
            parts = (type(message)(**{field.name: [item] if is_repeated(field) else item}).SerializeToString() for item in items)
        for piece in in_slices(parts):
            pieces.append(piece)
            yield len(piece)
    return pieces


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
