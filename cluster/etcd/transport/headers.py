"""Decodes and validates the header blocks of HTTP/2 requests (RFC 7541), with a bound on the work for each block.

The server asks clients not to use HPACK's dynamic table. Without the table, the meaning of a block depends only on its bytes, and the
blocks of a client differ only in their method and in grpc-timeout. The bytes around grpc-timeout are therefore the key of a cache. A client
that keeps its table is served without the cache.

Relies on internals of h2 and hpack: header validation, and the integer and Huffman codecs. After a change: `ImportError` or `TypeError`.
Tested by tests/deterministic/cluster/etcd/test_framing.py.
"""

import re
from contextlib import suppress
from typing import Any, Final, NamedTuple

from h2.exceptions import DenialOfServiceError, ProtocolError
from h2.utilities import HeaderValidationFlags, validate_headers
from hpack import Decoder, HPACKError, OversizedHeaderListError
from hpack.hpack import encode_integer
from hpack.huffman_table import decode_huffman

HEADER_BYTES_MAX: Final = 8_192
"""The maximum size of a request's headers. It is gRPC's default limit on metadata."""
DECODED_BYTES_MAX: Final = 4 * HEADER_BYTES_MAX
"""The size up to which oversized headers are still decoded, which keeps the dynamic table in step with the client's."""
CACHED_BLOCKS_MAX: Final = 32
"""The number of header blocks that a connection remembers. A client needs about one for each method that it uses."""

NO_DYNAMIC_TABLE: Final = b"\x20"
"""The HPACK instruction that sets the size of the dynamic table to 0, which satisfies any limit that a client may set."""
_TIMEOUT_FIELD: Final = re.compile(rb"[\x00\x10\x40](?:\x0cgrpc-timeout|\x89\x9a\xca\xc8\xb2\x4d\x49\x4f\x6a\x7f)([\x01-\x10\x81-\x90])")
"""Matches a literal HPACK field named grpc-timeout, with a plain or Huffman-coded name, up to the length of its value."""
_HUFFMAN: Final = 0x80
_FIELD_OVERHEAD_BYTES: Final = 32
_MANY_TABLE_SIZES: Final = re.compile(rb"(?:[\x20-\x3e]|\x3f[\x80-\xff]*[\x00-\x7f]){8}")
"""Matches a run of instructions that resize the table. A block needs two at most, and hpack has no bound."""
_REQUEST: Final = HeaderValidationFlags(is_client=False, is_trailer=False, is_response_header=False, is_push_promise=False)


def literal_field(name: bytes, value: bytes) -> bytes:
    """Returns the HPACK encoding of a header field that does not use the dynamic table."""
    return b"".join((b"\x00", encode_integer(len(name), 7), name, encode_integer(len(value), 7), value))


class RequestHeaders(NamedTuple):
    """The validated headers of a request. Requests with the same headers share one instance."""

    fields: dict[bytes, bytes]
    """All fields except grpc-timeout."""
    size_bytes: int
    content_bytes: int | None = None
    """The value of content-length."""


OVERSIZED: Final = RequestHeaders({}, HEADER_BYTES_MAX + 1)


class HeaderDecoder:
    """Decodes the header blocks of one connection."""

    def __init__(self) -> None:
        self._decoder = Decoder(DECODED_BYTES_MAX)
        self._cache: dict[tuple[bytes, bytes | None], RequestHeaders] = {}
        """It is empty while the client uses the dynamic table."""

    def decode(self, data: bytes) -> tuple[RequestHeaders, bytes | None]:
        """Returns the headers, or OVERSIZED, and the value of grpc-timeout. Raises ProtocolError or HPACKError if the block is invalid."""
        key: tuple[bytes, bytes | None] = (data, None)
        timeout = None
        if found := _TIMEOUT_FIELD.search(data):
            start = found.end()
            end = start + (data[start - 1] & ~_HUFFMAN)
            if end <= len(data):
                key, timeout = (data[: found.start()], data[end:]), data[start:end]
        if headers := self._cache.get(key):
            return headers, decode_huffman(timeout) if timeout and data[start - 1] & _HUFFMAN else timeout
        had_table = self._decoder.header_table_size
        pairs = self._decode_all(data)
        if (has_table := had_table or self._decoder.header_table_size) or len(self._cache) == CACHED_BLOCKS_MAX:
            self._cache.clear()
        if pairs is None or (size_bytes := sum(len(name) + len(value) + _FIELD_OVERHEAD_BYTES for name, value in pairs)) > HEADER_BYTES_MAX:
            return OVERSIZED, None
        fields: dict[Any, Any] = dict(validate_headers(pairs, _REQUEST))
        lengths = {value for name, value in pairs if name == b"content-length"}
        if lengths and not re.fullmatch(rb"\d{1,18}", length := b",".join(lengths)):
            raise ProtocolError(f"content-length must be one number, got {length!r:.40}")
        headers = RequestHeaders(fields, size_bytes, int(length) if lengths else None)
        timeout_count = sum(name == b"grpc-timeout" for name, _ in pairs)
        if not has_table and len(data) <= HEADER_BYTES_MAX and timeout_count == (timeout is not None) and _ends_a_field(key[0]):
            self._cache[key] = headers
        return headers, fields.pop(b"grpc-timeout", None)

    def _decode_all(self, data: bytes) -> list[Any] | None:
        """Returns the fields of a block, or None if it is too large to decode."""
        if _MANY_TABLE_SIZES.match(data):
            raise DenialOfServiceError("a header block resizes the table too often")
        if len(data) <= DECODED_BYTES_MAX:
            with suppress(OversizedHeaderListError):
                return list(self._decoder.decode(data, raw=True))
        # Indexes count from the newest entry. In an emptied table, an entry that was skipped is therefore missing, but never wrong.
        table_bytes, self._decoder.header_table_size = self._decoder.header_table_size, 0
        self._decoder.header_table_size = 0 if data.startswith(NO_DYNAMIC_TABLE) else table_bytes
        return None


def _ends_a_field(prefix: bytes) -> bool:
    """Returns True if `prefix` consists of whole fields. Otherwise, what looked like grpc-timeout is part of another field's value."""
    try:
        Decoder().decode(prefix, raw=True)
    except HPACKError:
        return False
    return True
