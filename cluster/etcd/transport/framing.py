"""The server's side of an HTTP/2 connection without I/O: frames, streams and flow control. See RFC 9113.

hyperframe parses the frames, except for the frequent ones that have nothing to parse. h2's connection is not used, because it can neither
bound its work nor continue after a GOAWAY, and costs several times as much as the rest of a call. The tests compare this module with it.
"""

import struct
from typing import Final, Protocol

from h2.errors import ErrorCodes
from h2.exceptions import FlowControlError, FrameTooLargeError, ProtocolError
from h2.settings import SettingCodes, Settings
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, PriorityFrame, PushPromiseFrame, RstStreamFrame, SettingsFrame

from quorate.cluster.etcd.transport.headers import DECODED_BYTES_MAX, HEADER_BYTES_MAX, NO_DYNAMIC_TABLE, HeaderDecoder, RequestHeaders

FRAME_BYTES_MAX: Final = 16_384
"""The maximum payload of a frame in either direction. It is HTTP/2's default, which every client accepts."""
STREAM_WINDOW_BYTES: Final = 65_535
"""The initial flow-control window of a stream, which is HTTP/2's default."""
CONNECTION_WINDOW_BYTES: Final = 16 * 1024 * 1024
"""The flow-control window of a connection. It is always replenished, because the windows of the streams bound the memory."""
BLOCK_FRAMES_MAX: Final = 64
"""The maximum number of frames of one header block, which is enough for 1 MiB."""
SETTINGS_WASTE: Final = 100
"""The weight of a SETTINGS frame among the frames that do no useful work. It can affect every stream."""
NUMBER_MAX: Final = 2**31 - 1
"""The highest stream ID, and the largest window."""

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER: Final = struct.Struct(">IBI")
"""The length and type of a frame in one word, its flags and its stream."""
_FRAME_HEADER_BYTES: Final = _FRAME_HEADER.size
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _WINDOW_UPDATE, _CONTINUATION = 0, 1, 3, 4, 6, 8, 9
_ACK, _END_STREAM, _END_HEADERS, _PADDED = 1, 1, 4, 8


class Receiver(Protocol):
    """Handles the events of one stream."""

    def on_data(self, data: bytes, has_ended: bool) -> None: ...

    def resume_sending(self) -> None: ...

    def cancel(self) -> None:
        """Is called when the stream has been reset."""


class Stream:
    """A stream that the server has not ended. The windows are the bytes that each side may still send."""

    __slots__ = ("has_client_ended", "id", "missing_bytes", "receive_window", "receiver", "send_window")
    __deletable__ = ("receiver",)
    receiver: Receiver

    def __init__(self, id: int, send_window: int, missing_bytes: int | None, has_client_ended: bool) -> None:
        self.id = id
        self.send_window, self.receive_window = send_window, STREAM_WINDOW_BYTES
        self.missing_bytes = missing_bytes
        """What is left of content-length."""
        self.has_client_ended = has_client_ended


class Listener(Protocol):
    """Handles the events of a connection."""

    def on_request(self, stream: Stream, headers: RequestHeaders, timeout: bytes | None) -> None:
        """Refuses a new stream, or gives it a receiver and adds it to `Framer.streams`."""

    def on_waste(self, count: int) -> None:
        """Is called for a frame that does no useful work."""


class Framer:
    """Handles the frames of one connection, and appends the bytes to send to `output`."""

    def __init__(self, output: bytearray, streams_max: int) -> None:
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self.send_window = self._initial_send_window = STREAM_WINDOW_BYTES
        self.required: tuple[int, int] | None = _SETTINGS, 0
        """The type and the stream of the frame that must come next, at the start and within a header block."""
        self._has_preface = False
        self._output = output
        self._unacknowledged_bytes = 0
        self._decoder = HeaderDecoder()
        self._block, self._block_flags, self._block_frame_count = b"", 0, 0
        self._table_instruction = NO_DYNAMIC_TABLE
        settings: dict[int, int] = {
            SettingCodes.HEADER_TABLE_SIZE: 0,
            SettingCodes.MAX_CONCURRENT_STREAMS: streams_max,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
        }
        output += SettingsFrame(settings=settings).serialize()
        self.write_window_update(0, CONNECTION_WINDOW_BYTES - STREAM_WINDOW_BYTES)

    def handle(self, data: bytes, index: int, listener: Listener) -> int:
        """Handles the frame at `index` and returns the index after it, or 0 if the frame is incomplete.

        Raises ProtocolError, HyperframeError or HPACKError if the connection has to end.
        """
        if not self._has_preface:
            if not _PREFACE.startswith(data[: len(_PREFACE)]):
                raise ProtocolError("the connection does not begin with the preface of HTTP/2")
            self._has_preface = len(data) >= len(_PREFACE)
            return len(_PREFACE) if self._has_preface else 0
        if (start := index + _FRAME_HEADER_BYTES) > len(data):
            return 0
        word, flags, stream_id = _FRAME_HEADER.unpack_from(data, index)
        size_bytes: int = word >> 8
        if size_bytes > FRAME_BYTES_MAX:
            raise FrameTooLargeError(f"a frame can have at most {FRAME_BYTES_MAX} bytes, got {size_bytes}")
        if (end := start + size_bytes) > len(data):
            return 0
        kind, stream_id, payload = word & 0xFF, stream_id & NUMBER_MAX, data[start:end]
        if self.required or kind == _CONTINUATION:
            if (kind, stream_id) != self.required:
                raise ProtocolError(f"a frame of type {kind} on stream {stream_id} is out of order")
            self.required = None
        if kind == _DATA and flags < _PADDED:
            self._on_data(stream_id, flags, payload, size_bytes, listener)
        elif kind == _HEADERS and flags < _PADDED:
            self._on_headers(stream_id, flags, payload, listener)
        elif kind == _WINDOW_UPDATE and size_bytes == 4:
            self._on_window_update(stream_id, int.from_bytes(payload) & NUMBER_MAX, listener)
        elif kind == _PING and size_bytes == 8 and not stream_id and not flags & _ACK:
            self._write(_PING, _ACK, 0, payload)
        elif kind == _CONTINUATION:
            self._on_headers(stream_id, self._block_flags | flags & _END_HEADERS, self._block + payload, listener)
        else:
            frame = Frame.parse_frame_header(memoryview(data)[index:start])[0]
            frame.parse_body(memoryview(payload))
            self._on_rare_frame(frame, flags, size_bytes, listener)
        return end

    def _on_rare_frame(self, frame: Frame, flags: int, size_bytes: int, listener: Listener) -> None:
        match frame:
            case HeadersFrame() | PriorityFrame() if frame.depends_on == frame.stream_id:
                raise ProtocolError("a stream cannot depend on itself")
            case DataFrame():
                self._on_data(frame.stream_id, flags, frame.data, size_bytes, listener)
            case HeadersFrame():
                self._on_headers(frame.stream_id, flags, frame.data, listener)
            case SettingsFrame() if not flags & _ACK:
                listener.on_waste(SETTINGS_WASTE)
                self._on_settings(frame.settings)
            case RstStreamFrame() if frame.stream_id in self.streams:
                listener.on_waste(1)
                self.streams[frame.stream_id].receiver.cancel()
            case PushPromiseFrame():
                raise ProtocolError("a client cannot push")
            case GoAwayFrame() if frame.error_code:  # After a graceful one, the client awaits its calls and then closes the connection.
                raise ProtocolError(f"the client has reported the error {frame.error_code}")
            case _:
                listener.on_waste(1)

    def _on_headers(self, stream_id: int, flags: int, block: bytes, listener: Listener) -> None:
        if self._block_frame_count == BLOCK_FRAMES_MAX:
            raise ProtocolError(f"a header block can have at most {BLOCK_FRAMES_MAX} frames")
        if not flags & _END_HEADERS and stream_id:
            self.required, self._block, self._block_flags = (_CONTINUATION, stream_id), block[: DECODED_BYTES_MAX + 1], flags
            self._block_frame_count += 1
            return
        if stream_id <= self.last_stream_id or not stream_id & 1:
            raise ProtocolError(f"a request needs a new and odd stream ID, got {stream_id}")
        self.last_stream_id, self._block, self._block_frame_count = stream_id, b"", 0
        headers, timeout = self._decoder.decode(block)
        listener.on_request(Stream(stream_id, self._initial_send_window, headers.content_bytes, flags & _END_STREAM != 0), headers, timeout)

    def _on_data(self, stream_id: int, flags: int, data: bytes, size_bytes: int, listener: Listener) -> None:
        self._unacknowledged_bytes += size_bytes
        if self._unacknowledged_bytes > CONNECTION_WINDOW_BYTES // 2:
            self.write_window_update(0, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0
        if (stream := self.streams.get(stream_id)) is None:
            self._require_closed(stream_id)
            listener.on_waste(1)
            return
        if stream.has_client_ended:
            self._reset(stream, ErrorCodes.STREAM_CLOSED, listener)
            return
        has_ended = stream.has_client_ended = flags & _END_STREAM != 0
        stream.receive_window -= size_bytes
        if stream.receive_window < 0:
            raise FlowControlError(f"the data exceeds the window of stream {stream_id}")
        if stream.missing_bytes is not None:
            stream.missing_bytes -= len(data)
            if stream.missing_bytes < 0 or (has_ended and stream.missing_bytes):
                raise ProtocolError(f"the data of stream {stream_id} does not match its content-length")
        if not data and not has_ended:
            listener.on_waste(1)
        stream.receiver.on_data(data, has_ended)

    def _on_window_update(self, stream_id: int, increment: int, listener: Listener) -> None:
        if not increment:
            raise ProtocolError("a window cannot grow by 0 bytes")
        if not stream_id:
            self.send_window += increment
            if self.send_window > NUMBER_MAX:
                raise FlowControlError("the window of the connection overflows")
        elif (stream := self.streams.get(stream_id)) is None:
            self._require_closed(stream_id)
        elif stream.send_window + increment > NUMBER_MAX:
            self._reset(stream, ErrorCodes.FLOW_CONTROL_ERROR, listener)
        else:
            stream.send_window += increment
            stream.receiver.resume_sending()

    def _on_settings(self, settings: dict[int, int]) -> None:
        Settings().update({code: settings[code] for code in SettingCodes if code in settings})  # This validates the values.
        self._write(_SETTINGS, _ACK, 0, b"")
        if change := settings.get(SettingCodes.INITIAL_WINDOW_SIZE, self._initial_send_window) - self._initial_send_window:
            self._initial_send_window += change
            for stream in self.streams.values():
                stream.send_window += change
                if stream.send_window > NUMBER_MAX:
                    raise FlowControlError(f"the window of stream {stream.id} overflows")
                stream.receiver.resume_sending()

    def _require_closed(self, stream_id: int) -> None:
        """Accepts a frame that was on its way when its stream ended."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise ProtocolError(f"stream {stream_id} has not been opened")

    def _reset(self, stream: Stream, code: ErrorCodes, listener: Listener) -> None:
        listener.on_waste(1)
        self.write_reset(stream, code)
        stream.receiver.cancel()

    def _write(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        self._output += _FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream_id) + payload

    def write_headers(self, stream: Stream, block: bytes, *, ends_stream: bool = False) -> None:
        """Writes a header block that fits into one frame. The last block also tells a client that is still sending to stop."""
        self._write(_HEADERS, _END_HEADERS | ends_stream, stream.id, self._table_instruction + block)
        self._table_instruction = b""
        if ends_stream and not stream.has_client_ended:
            self.write_reset(stream, ErrorCodes.NO_ERROR)

    def write_data(self, stream: Stream, data: bytes) -> None:
        """Writes data that fits into one frame and into both flow-control windows."""
        stream.send_window -= len(data)
        self.send_window -= len(data)
        self._write(_DATA, 0, stream.id, data)

    def write_window_update(self, stream_id: int, increment: int) -> None:
        self._write(_WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4))

    def write_reset(self, stream: Stream, code: ErrorCodes) -> None:
        self._write(_RST_STREAM, 0, stream.id, code.to_bytes(4))

    def write_goaway(self, last_stream_id: int, code: int, reason: str) -> None:
        self._output += GoAwayFrame(0, last_stream_id, code, reason.encode(errors="replace")).serialize()
