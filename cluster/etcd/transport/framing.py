"""The server's side of an HTTP/2 connection (RFC 9113), on h2. This is the only module that relies on the internals of h2.

h2, hyperframe and hpack parse and validate everything that a client sends. This module departs from plain h2 in three ways:

- It handles one frame at a time, so that the caller can bound its work, and it adds the bounds that h2 lacks.
- It decodes and validates a repeated header block only once, and takes a shorter path through h2 for the frames of a typical request.
- It writes response frames itself, because they are nearly constant, and forgets a stream as soon as the stream is closed.
"""

import re
import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

from h2.config import H2Configuration
from h2.connection import AllowedStreamIDs, ConnectionInputs, H2Connection, _decode_headers
from h2.errors import ErrorCodes
from h2.events import Event, WindowUpdated
from h2.exceptions import DenialOfServiceError, FrameTooLargeError, ProtocolError, StreamClosedError
from h2.settings import SettingCodes, Settings
from h2.stream import H2Stream, StreamInputs
from h2.utilities import HeaderValidationFlags, validate_headers
from hpack import Decoder, HPACKError, OversizedHeaderListError
from hpack.hpack import encode_integer
from hpack.huffman_table import decode_huffman
from hyperframe.exceptions import HyperframeError
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, SettingsFrame, WindowUpdateFrame

FRAME_BYTES_MAX = 16_384
"""The maximum payload of a frame in either direction. It is HTTP/2's default, which every client accepts."""
HEADER_BYTES_MAX = 8_192
"""The maximum size of a request's headers, both encoded and decoded. It is gRPC's default limit on metadata."""
CACHED_BLOCKS_MAX = 32
"""The number of header blocks that a connection remembers. A client needs about one for each method that it uses."""
STREAM_WINDOW_BYTES = 65_535
"""The initial flow-control window of a stream, which is HTTP/2's default."""
CONNECTION_WINDOW_BYTES = 16 * 1024 * 1024
"""The flow-control window of a connection. It is always replenished, because the windows of the streams bound the memory."""

_FRAME_HEADER = struct.Struct(">IBI")
"""The length and type of a frame in one word, its flags and its stream."""
_FRAME_HEADER_BYTES = _FRAME_HEADER.size
_STREAM_ID_MAX = H2Connection.HIGHEST_ALLOWED_STREAM_ID
_DATA, _HEADERS = 0, 1
_END_STREAM, _END_HEADERS = 1, 4
_NO_DYNAMIC_TABLE = b"\x20"
"""The HPACK instruction that sets the size of the dynamic table to 0, which satisfies any limit that a client may set."""
_TIMEOUT_FIELD = re.compile(rb"[\x00\x10\x40](?:\x0cgrpc-timeout|\x89\x9a\xca\xc8\xb2\x4d\x49\x4f\x6a\x7f)([\x01-\x10\x81-\x90])")
"""Matches a literal HPACK field named grpc-timeout, with a plain or Huffman-coded name, up to the length of its value."""
_HUFFMAN = 0x80
_FIELD_OVERHEAD_BYTES = 32
_KNOWN_SETTINGS = frozenset(SettingCodes)
_REQUEST = HeaderValidationFlags(is_client=False, is_trailer=False, is_response_header=False, is_push_promise=False)
_CONFIGURATION = H2Configuration(client_side=False, validate_inbound_headers=False, normalize_inbound_headers=False)
"""`HeaderDecoder` calls h2's validation instead, so that it can skip the blocks that have passed before."""


def literal_field(name: bytes, value: bytes) -> bytes:
    """Returns the HPACK encoding of a header field that does not use the dynamic table."""
    return b"".join((b"\x00", encode_integer(len(name), 7), name, encode_integer(len(value), 7), value))


class RequestHeaders(NamedTuple):
    """The validated headers of a request. Requests with the same headers share one instance."""

    fields: dict[bytes, bytes]
    """All fields except grpc-timeout."""
    size_bytes: int
    for_h2: list[tuple[bytes, bytes]]
    """The fields that h2 still needs after validation, which is only content-length."""


class HeaderDecoder(Decoder):
    """Decodes and validates the header blocks of requests, and leaves the result in `headers` and `timeout`.

    The server asks clients not to use HPACK's dynamic table. Without the table, the meaning of a block depends only on its bytes, and the
    blocks of a client differ only in their method and in grpc-timeout. The bytes around grpc-timeout are therefore the key of a cache. A
    client that keeps its table is served without the cache.
    """

    def __init__(self) -> None:
        super().__init__(HEADER_BYTES_MAX)
        self._cache: dict[tuple[bytes, bytes | None], RequestHeaders] = {}
        self.headers = RequestHeaders({}, 0, [])
        self.timeout: bytes | None = None

    def decode(self, data: bytes, raw: bool = False) -> Any:
        if len(data) > HEADER_BYTES_MAX:
            raise OversizedHeaderListError(f"a header block can have at most {HEADER_BYTES_MAX} bytes, got {len(data)}")
        if self.header_table.maxsize:
            self._decode_all(data)
            return self.headers.for_h2
        key: tuple[bytes, bytes | None] = (data, None)
        timeout = None
        if found := _TIMEOUT_FIELD.search(data):
            start = found.end()
            end = start + (data[start - 1] & ~_HUFFMAN)
            if end <= len(data):
                key, timeout = (data[: found.start()], data[end:]), data[start:end]
        if headers := self._cache.get(key):
            self.headers = headers
            self.timeout = decode_huffman(timeout) if timeout and data[start - 1] & _HUFFMAN else timeout
            return headers.for_h2
        timeout_count = self._decode_all(data)
        if not self.header_table.maxsize and timeout_count == (timeout is not None) and (not timeout or self._ends_a_field(key[0])):
            if len(self._cache) == CACHED_BLOCKS_MAX:
                self._cache.clear()
            self._cache[key] = self.headers
        return self.headers.for_h2

    def _decode_all(self, data: bytes) -> int:
        """Decodes a block without the cache, and returns the number of its grpc-timeout fields."""
        decoded: Iterable[Any] = super().decode(data, raw=True)
        pairs: list[Any] = list(validate_headers(decoded, _REQUEST))
        fields = dict(pairs)
        self.timeout = fields.pop(b"grpc-timeout", None)
        size_bytes = sum(len(name) + len(value) + _FIELD_OVERHEAD_BYTES for name, value in pairs)
        self.headers = RequestHeaders(fields, size_bytes, [pair for pair in pairs if pair[0] == b"content-length"])
        return sum(name == b"grpc-timeout" for name, _ in pairs)

    def _ends_a_field(self, prefix: bytes) -> bool:
        """Returns True if `prefix` consists of whole fields. Otherwise, what looked like grpc-timeout is part of another field's value."""
        try:
            Decoder().decode(prefix, raw=True)
        except HPACKError:
            return False
        return True


class ServerConnection(H2Connection):
    """An h2 connection that serves gRPC. `output` collects the bytes to send."""

    decoder: HeaderDecoder

    def __init__(self, streams_max: int) -> None:
        super().__init__(_CONFIGURATION)
        self.decoder = HeaderDecoder()
        self.local_settings = Settings(
            client=False,
            initial_values={
                SettingCodes.HEADER_TABLE_SIZE: 0,
                SettingCodes.MAX_CONCURRENT_STREAMS: streams_max,
                SettingCodes.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
            },
        )
        self.incoming_buffer.max_frame_size = FRAME_BYTES_MAX
        self._reused_frames: dict[tuple[int, int], Frame] = {
            (_HEADERS, _END_HEADERS): HeadersFrame(1, flags=["END_HEADERS"]),
            (_DATA, _END_STREAM): DataFrame(1, flags=["END_STREAM"]),
            (_DATA, 0): DataFrame(1),
        }
        self._table_instruction = _NO_DYNAMIC_TABLE
        self._has_announced_stop = False
        self.output = self._data_to_send
        self.initiate_connection()
        self.replenish_window()

    @property
    def open_inbound_streams(self) -> int:
        """Always 0. h2 would visit every stream for each request, and the caller has a stricter limit that includes reset streams."""
        return 0

    @property
    def unparsed_bytes(self) -> int:
        return len(self.incoming_buffer._data)

    @property
    def is_within_frame(self) -> bool:
        """True if the client has begun a frame or a header block that has not been handled yet."""
        return bool(self.incoming_buffer._data or self.incoming_buffer._headers_buffer)

    def feed(self, data: bytes) -> None:
        """Buffers received bytes. Raises ProtocolError if the connection's preface is wrong."""
        self.incoming_buffer.add_data(data)

    def next_events(self) -> list[Event] | None:
        """Handles one frame and returns its events, or None if no frame is complete. Raises ProtocolError if the connection has to end."""
        try:
            frame = self._next_frame()
        except HyperframeError as error:
            raise ProtocolError(f"received an invalid frame: {error}") from None
        if frame is None:
            self._check_incomplete_frame()
            return None
        # h2's general path formats each frame for a log. These two cases need none of its error handling, and produce no frames.
        if type(frame) is HeadersFrame and frame.stream_id > self.highest_inbound_stream_id:
            return self._receive_request(frame)
        if type(frame) is DataFrame:
            frames, events = self._receive_data_frame(frame)
            if frames:
                self._prepare_for_sending(frames)
            return events
        return self._receive_other(frame)

    def _next_frame(self) -> Frame | None:
        """Parses the next frame. The two frames of a typical request are parsed into reused objects, which are expensive to construct."""
        buffer = self.incoming_buffer
        data = buffer._data
        if len(data) >= _FRAME_HEADER_BYTES and not buffer._headers_buffer:
            length_and_type, flags, stream_id = _FRAME_HEADER.unpack_from(data)
            frame, end = self._reused_frames.get((length_and_type & 0xFF, flags)), _FRAME_HEADER_BYTES + (length_and_type >> 8)
            if frame is not None and end <= len(data) and end <= _FRAME_HEADER_BYTES + FRAME_BYTES_MAX and 0 < stream_id <= _STREAM_ID_MAX:
                frame.stream_id = stream_id
                frame.parse_body(memoryview(data[_FRAME_HEADER_BYTES:end]))
                del data[:end]
                return frame
        return next(buffer, None)

    def _receive_request(self, frame: HeadersFrame) -> list[Event]:
        """Opens a stream. For a typical request, it passes h2's state machines without the header processing that is turned off."""
        if frame is not self._reused_frames[_HEADERS, _END_HEADERS]:
            return self._receive_headers_frame(frame)[1]
        for_h2: Any = _decode_headers(self.decoder, frame.data)
        self.state_machine.process_input(ConnectionInputs.RECV_HEADERS)
        stream = self._begin_new_stream(frame.stream_id, AllowedStreamIDs.ODD)
        if for_h2:
            return stream.receive_headers(for_h2, False, None)[1]
        return stream.state_machine.process_input(StreamInputs.RECV_HEADERS)

    def _receive_other(self, frame: Frame) -> list[Event]:
        if type(frame) is SettingsFrame:  # h2 would store each of the 65,536 possible settings.
            frame.settings = {code: value for code, value in frame.settings.items() if code in _KNOWN_SETTINGS}
        elif type(frame) is HeadersFrame and frame.stream_id in self.streams:
            raise ProtocolError("a gRPC request has no trailers")
        elif type(frame) not in self._frame_dispatch_table:  # hyperframe can know more extensions than h2.
            return []
        if type(frame) is GoAwayFrame and self._has_announced_stop:  # A client can answer in kind, and still expect its responses.
            return []
        events = self._receive_frame(frame)
        if type(frame) is WindowUpdateFrame and not events:  # It often arrives after the end of its stream, and h2 then reports nothing.
            return [WindowUpdated(stream_id=frame.stream_id)]
        return events

    def _handle_data_on_closed_stream(
        self, events: list[Event], exc: StreamClosedError, frame: DataFrame
    ) -> tuple[list[Frame], list[Event]]:
        exc.__traceback__ = None  # It refers to a frame of h2 that holds the exception, which is a reference cycle.
        return super()._handle_data_on_closed_stream(events, exc, frame)

    def _check_incomplete_frame(self) -> None:
        """Rejects an oversized frame or header block at its start. h2 would first buffer up to 16 MiB."""
        buffer = self.incoming_buffer
        if len(buffer._data) >= _FRAME_HEADER_BYTES and (size_bytes := int.from_bytes(buffer._data[:3])) > FRAME_BYTES_MAX:
            raise FrameTooLargeError(f"a frame can have at most {FRAME_BYTES_MAX} bytes, got {size_bytes}")
        if buffer._headers_buffer and sum(len(frame.data) for frame in buffer._headers_buffer) > HEADER_BYTES_MAX:
            raise DenialOfServiceError(f"a header block can have at most {HEADER_BYTES_MAX} bytes")

    def replenish_window(self) -> None:
        """Restores the connection's inbound window once half of it is used."""
        if (used_bytes := CONNECTION_WINDOW_BYTES - self.inbound_flow_control_window) > CONNECTION_WINDOW_BYTES // 2:
            self.increment_flow_control_window(used_bytes)

    def announce_stop(self) -> None:
        """Writes the first GOAWAY of a graceful shutdown, which rejects no stream (RFC 9113, section 6.8). h2 would end the connection."""
        self._has_announced_stop = True
        self.output += GoAwayFrame(last_stream_id=_STREAM_ID_MAX).serialize()

    def write_headers(self, stream_id: int, block: bytes, *, ends_stream: bool = False) -> None:
        """Writes a header block that fits into one frame."""
        if self._table_instruction:
            block, self._table_instruction = self._table_instruction + block, b""
        self.output += _FRAME_HEADER.pack(len(block) << 8 | _HEADERS, _END_HEADERS | ends_stream, stream_id) + block

    def write_data(self, stream: H2Stream, data: bytes | memoryview) -> None:
        """Writes data that fits into one frame and into both flow-control windows."""
        size_bytes = len(data)
        stream.outbound_flow_control_window -= size_bytes
        self.outbound_flow_control_window -= size_bytes
        self.output += _FRAME_HEADER.pack(size_bytes << 8 | _DATA, 0, stream.stream_id) + data

    def forget(self, stream: H2Stream, reset: ErrorCodes | None = None) -> None:
        """Closes a stream, and resets it if `reset` is given. h2 treats later frames for the stream as frames for any closed stream."""
        if reset is not None and not stream.closed:
            self._prepare_for_sending(stream.reset_stream(reset))
        del self.streams[stream.stream_id]

    def take_output(self) -> bytes:
        data = bytes(self.output)
        self.output.clear()
        return data

    def clear_outbound_data_buffer(self) -> None:
        """Keeps the output when the client sends GOAWAY. h2 would replace the buffer."""

    def dispose(self) -> None:
        """Frees the buffers, and breaks the reference cycle between h2's connection and its table of bound methods."""
        self._frame_dispatch_table.clear()
        self.incoming_buffer._data.clear()
