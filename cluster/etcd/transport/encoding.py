"""Encodes large protobuf messages in slices and bounds the work of decoding, so that no message blocks the event loop."""

from collections.abc import Generator, Iterable, Iterator
from functools import cache
from typing import Any, Final

from google.protobuf.message import DecodeError

from quorate.cluster.etcd.messages import Message
from quorate.cluster.etcd.status import TOO_MANY_OPERATIONS, RpcError
from quorate.cluster.kv_api.limits import TXN_OPERATIONS_MAX

SLICE_BYTES: Final = 128 * 1024
SLICE_ITEMS_MAX: Final = 128
"""A slice ends after `SLICE_BYTES` or after this many items of a list. Either takes well under a millisecond."""
TXN_FIELDS_MAX: Final = 4 * TXN_OPERATIONS_MAX
"""The maximum number of fields in the TxnRequest and RequestOp messages of a request. The largest transaction has half as many."""

_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}
_BRANCH_FIELDS, _NESTED_TXN_FIELDS = (2, 3), (4,)


@cache
def can_be_large(descriptor: Any) -> bool:
    """Returns True if a message of this type can contain a list, at any depth."""
    fields = descriptor.fields
    return any(field.is_repeated or (field.message_type and can_be_large(field.message_type)) for field in fields)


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
        items = value if field.is_repeated else [value]
        tag = _varint(field.number << 3 | _LENGTH_DELIMITED)
        if field.message_type and can_be_large(field.message_type):
            for item in items:
                inner = yield from protobuf_slices(item)
                prefix = tag + _varint(sum(map(len, inner)))
                pieces += (prefix, *inner)
                yield len(prefix)
            continue
        for piece in in_slices(_encoded_items(message, field, tag, items)):
            pieces.append(piece)
            yield len(piece)
    return pieces


def _encoded_items(message: Message, field: Any, tag: bytes, items: Iterable[Any]) -> Iterator[bytes]:
    for item in items:
        if field.message_type:
            encoded = item.SerializeToString()
            yield tag + _varint(len(encoded)) + encoded
        else:
            yield type(message)(**{field.name: [item] if field.is_repeated else item}).SerializeToString()


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def check_transaction(data: bytes) -> None:
    """Refuses an encoded TxnRequest with far too many operations. protobuf would decode a million of them, into 50 times the memory."""
    if len(data) <= 2 * TXN_FIELDS_MAX:
        return
    messages, field_count = [(0, len(data), True)], 0
    while messages:
        index, end, is_txn = messages.pop()
        while index < end:
            field_count += 1
            if field_count > TXN_FIELDS_MAX:
                raise RpcError(*TOO_MANY_OPERATIONS)
            tag, index = _read_varint(data, index)
            if tag & 7 == _LENGTH_DELIMITED:
                size_bytes, index = _read_varint(data, index)
                if tag >> 3 in (_BRANCH_FIELDS if is_txn else _NESTED_TXN_FIELDS):
                    messages.append((index, index + size_bytes, not is_txn))
                index += size_bytes
            else:
                index = _read_varint(data, index)[1] if tag & 7 == _VARINT else index + _FIXED_BYTES.get(tag & 7, 0)


def _read_varint(data: bytes, index: int) -> tuple[int, int]:
    """Returns the number at `index`, and the index after it."""
    number = 0
    for position, byte in enumerate(data[index : index + 10]):
        number |= (byte & 0x7F) << 7 * position
        if byte < 0x80:
            return number, index + position + 1
    raise DecodeError("a number is truncated or too long")
