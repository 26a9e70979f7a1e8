"""Converts messages from and to the JSON of etcd's gateway: declared field names, base64, 64-bit numbers as strings, and no defaults.

protobuf's own `json_format` is not used, because it cannot work in slices, and because it silently drops invalid base64 characters and
unknown enum names, which would turn a mistyped request into a different one.
"""

import json
import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor

from quorate.cluster.etcd import status
from quorate.cluster.etcd.messages import Message
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.encoding import can_be_large
from quorate.cluster.etcd.transport.resources import MESSAGE_BYTES_MAX, MIB, message_too_large
from quorate.steps import Steps, run_at_once

TEXT_BYTES_MAX = 3 * MIB
"""The maximum size of a request as JSON. It holds the base64 of the largest message."""
VALUES_MAX = 10_000
"""The maximum number of JSON values in a request, which bounds the time to decode it. The largest transaction has about 7,000."""
DEPTH_MAX = 64
"""The maximum nesting of messages in a request. It is below the limit of protobuf's parser."""
STREAM_TOKENS_MAX = 1_000
"""The maximum number of braces, quotes and escapes in one request of a stream. These requests have at most ten fields."""

_DECODER = json.JSONDecoder(parse_int=lambda digits: int(digits[:32]))
"""The time to convert an integer grows with the square of its length. One that is cut here is out of range anyway."""
_INTEGER = re.compile(r"-?[0-9]{1,20}")
_TOKEN = re.compile(rb'[{}"\\]')
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_WHITE_SPACE = " \t\r\n"
_NUMBERS = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)


def from_json(kind: type[Message], text: bytes) -> Message:
    """Decodes a request, or raises RpcError. Like etcd, it ignores unknown fields and anything after the first value."""
    return run_at_once(from_json_in_steps(kind, text))


def from_json_in_steps(kind: type[Message], text: bytes | bytearray) -> Steps[Message]:
    if text.count(b",") + text.count(b"{") + text.count(b"[") > VALUES_MAX:
        raise RpcError(*status.REQUEST_TOO_LARGE)
    yield
    try:
        stripped = text.decode().lstrip(_WHITE_SPACE)
        value = _DECODER.raw_decode(stripped)[0] if stripped else None
        yield
        message = kind() if value is None else kind(**(yield from _arguments(kind.DESCRIPTOR, value, DEPTH_MAX)))
    except (ValueError, RecursionError) as error:
        raise RpcError(Code.INVALID_ARGUMENT, f"the request is not a valid {kind.DESCRIPTOR.name}: {error!s:.200}") from None
    if len(text) > MESSAGE_BYTES_MAX and (size_bytes := message.ByteSize()) > MESSAGE_BYTES_MAX:
        raise message_too_large(size_bytes)
    return message


@cache
def _fields_by_json_name(descriptor: Any) -> dict[str, Any]:
    return {name: field for field in descriptor.fields for name in (field.json_name, field.name)}


def _arguments(descriptor: Any, value: object, depth_left: int) -> Steps[dict[str, object]]:
    if not isinstance(value, dict):
        raise ValueError(f"{descriptor.name} must be an object, got {type(value).__name__}")
    if not depth_left:
        raise ValueError(f"messages can be nested at most {DEPTH_MAX} deep")
    fields, arguments = _fields_by_json_name(descriptor), dict[str, object]()
    for name, given in value.items():
        if given is None or (field := fields.get(name)) is None:
            continue
        if not field.is_repeated:
            arguments[field.name] = yield from _argument(field, given, depth_left)
        elif isinstance(given, list):
            items = arguments[field.name] = list[object]()
            for item in given:
                items.append((yield from _argument(field, item, depth_left)))
                yield
        else:
            raise ValueError(f"{name} must be an array, got {type(given).__name__}")
    return arguments


def _argument(field: Any, value: Any, depth_left: int) -> Steps[object]:
    kind, given = field.type, type(value)
    if kind == field.TYPE_MESSAGE:
        return (yield from _arguments(field.message_type, value, depth_left - 1))
    if kind == field.TYPE_BYTES and given is str:
        try:
            digits = value.encode().translate(_FROM_URL_SAFE, b"\r\n")
            return a2b_base64(digits if digits.endswith(b"=") else digits + b"=" * (-len(digits) % 4), strict_mode=True)
        except ValueError as error:
            raise ValueError(f"{field.name} must be base64: {error}") from None
    if kind in _NUMBERS and (given is int or (given is str and _INTEGER.fullmatch(value))):
        return int(value)
    if kind == field.TYPE_ENUM and given is str and value.isascii() and value.isidentifier() and value in field.enum_type.values_by_name:
        return field.enum_type.values_by_name[value].number
    if (kind, given) in ((field.TYPE_ENUM, int), (field.TYPE_UINT32, int), (field.TYPE_BOOL, bool), (field.TYPE_STRING, str)):
        return value
    raise ValueError(f"{field.name} cannot be {value!r:.40}")


class Splitter:
    """Finds the JSON objects in the body of a streaming request, which can arrive in any pieces. It scans each byte only once."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        """The bytes that do not belong to a returned object yet."""
        self._scanned_index = 0
        self._depth = 0
        self._token_count = 0
        self._is_in_string = False

    @property
    def unscanned_bytes(self) -> int:
        return max(0, len(self.buffer) - self._scanned_index)

    def take(self) -> bytes | None:
        """Removes and returns the first object, or returns None if it is incomplete. Raises RpcError if the body is invalid."""
        if not self._depth:
            if self.buffer[:1].isspace():
                self.buffer[:] = self.buffer.lstrip()
            if self.buffer and not self.buffer.startswith(b"{"):
                raise RpcError(Code.INVALID_ARGUMENT, f"a request must be a JSON object, got {bytes(self.buffer[:20])!r}")
        while found := _TOKEN.search(self.buffer, self._scanned_index):
            token, self._scanned_index = found[0], found.end()
            self._token_count += 1
            if self._token_count > STREAM_TOKENS_MAX:
                raise RpcError(*status.REQUEST_TOO_LARGE)
            if token == b'"':
                self._is_in_string = not self._is_in_string
            elif token == b"\\":
                self._scanned_index += 1
            elif not self._is_in_string:
                self._depth += 1 if token == b"{" else -1
                if not self._depth:
                    text = bytes(self.buffer[: self._scanned_index])
                    del self.buffer[: self._scanned_index]
                    self._scanned_index = self._token_count = 0
                    return text
        if len(self.buffer) > TEXT_BYTES_MAX:
            raise message_too_large(len(self.buffer))
        self._scanned_index = max(self._scanned_index, len(self.buffer))
        return None


class _Format(NamedTuple):
    """How one field is written."""

    label: bytes
    write: Callable[[Any], bytes]
    """Encodes the value, or one item of a repeated field."""
    is_repeated: bool


@cache
def _format_of(field: Any) -> _Format:
    write: Callable[[Any], bytes]
    if field.type == field.TYPE_MESSAGE:
        write = to_json
    elif field.type == field.TYPE_BYTES:
        write = _base64
    elif field.type in _NUMBERS:
        write = b'"%d"'.__mod__
    elif field.type == field.TYPE_ENUM:
        names = {value.number: value.name for value in field.enum_type.values}
        write = lambda number: json.dumps(names.get(number, number)).encode()  # noqa: E731
    else:
        write = lambda value: json.dumps(value).encode()  # noqa: E731
    return _Format(f'"{field.name}":'.encode(), write, field.is_repeated)


def _base64(value: bytes) -> bytes:
    return b'"%b"' % b2a_base64(value, newline=False)


def to_json(message: Message) -> bytes:
    """Encodes a message at once."""
    members = []
    for field, value in message.ListFields():
        label, write, is_list = _format_of(field)
        members.append(label + (b"[%b]" % b",".join(map(write, value)) if is_list else write(value)))
    return b"{%b}" % b",".join(members)


def json_parts(message: Message) -> Iterator[bytes]:
    """Yields the same bytes as `to_json`, in parts that contain at most one item of a list."""
    yield b"{"
    for field_index, (field, value) in enumerate(message.ListFields()):
        label, write, is_list = _format_of(field)
        is_nested = field.message_type and can_be_large(field.message_type)
        yield (b"," if field_index else b"") + label + (b"[" if is_list else b"")
        separator = b""
        for item in value if is_list else [value]:
            if is_nested:
                yield separator
                yield from json_parts(item)
            else:
                yield separator + write(item)
            separator = b","
        yield b"]" if is_list else b""
    yield b"}"
