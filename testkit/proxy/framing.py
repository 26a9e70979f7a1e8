"""Splits the bytes of a connection into frames and determines the type and the consensus term of each frame.

Frames are never re-encoded. They are written exactly as they were read, unless a fault changes them. A frame's type is one of the
following: the type of the peer message inside it (such as "Append" or "Vote"), "hello", "welcome", the method of a call or notification
(such as "put" or "arrived"), or "reply".
"""

from dataclasses import dataclass, fields
from functools import cache
from typing import Protocol, cast

import msgpack

from quorate.cluster.node.engines import known_messages
from quorate.cluster.wire.dispatch import CLIENT_FRAME_MAX, NOTIFICATION, PEER_FRAME_MAX, REQUEST, RESPONSE
from quorate.cluster.wire.paced import CLIENT_ELEMENTS_MAX
from quorate.cluster.wire.stream import DECODER_BYTES, TLS_RECORD
from quorate.testkit.proxy.tap import TappedFrame

MESSAGES = known_messages()
ENCRYPTED = "encrypted"
"""The frame type for data on a TLS connection, where each read counts as one frame."""
KIND_CHARACTERS_MAX = 40
"""The maximum length of a frame type's name. The length is limited because clients choose method names, and these names become keys in
tables and metrics.
"""
_INT_SIZES = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8}
"""The sizes of msgpack's unsigned integers (uint8 to uint64), by marker byte."""


class FramingError(ValueError):
    """The data is not valid msgpack-RPC, or a frame is too large. The remaining data on the connection cannot be parsed."""


@dataclass(slots=True)
class Frame:
    data: bytes
    kind: str
    term: int = 0
    payload_size: int = 0
    """The size of the message inside the frame. The message is at the end of the frame and is covered by the checksum."""
    handshake: object = None
    """The content of the frame if it is a handshake frame (hello or welcome). Handshake frames are never duplicated, corrupted or delivered
    on another connection.
    """
    tapped_frame: TappedFrame | None = None
    """A handle to the frame's record in the link's `Tap`, or None if frames on the link are not being recorded."""


class Framer(Protocol):
    def feed(self, data: bytes) -> list[Frame]:
        """Consumes `data` and returns the frames that are now complete. Raises `FramingError` if the data is invalid."""


class RawFramer:
    """A framer for unknown protocols, which treats each read as one frame."""

    def feed(self, data: bytes) -> list[Frame]:
        return [Frame(bytes(data), "bytes")]


class RpcFramer:
    """An incremental framer for msgpack-RPC. A frame may arrive in any number of pieces."""

    def __init__(self, frame_size_max: int, elements_max: int) -> None:
        self._unpacker = msgpack.Unpacker(
            read_size=DECODER_BYTES,
            max_buffer_size=frame_size_max,
            max_array_len=elements_max,
            max_map_len=elements_max,
            use_list=True,
            raw=False,
            strict_map_key=True,
        )
        self._begun: list[bytes] = []
        """The pieces of the incomplete frame."""
        self._end = 0
        """The stream offset at which the last complete frame ended."""
        self._is_encrypted = False

    def feed(self, data: bytes) -> list[Frame]:
        if not self._end and not self._begun and (self._is_encrypted or data.startswith(TLS_RECORD)):
            self._is_encrypted = True
            return [Frame(bytes(data), ENCRYPTED)]
        unpacker = self._unpacker
        frames: list[Frame] = []
        at = -sum(map(len, self._begun)) if self._begun else 0
        try:
            unpacker.feed(data)
            for value in unpacker:
                end = unpacker.tell()
                size, self._end = end - self._end, end
                if at < 0:
                    piece = b"".join((*self._begun, data[: at + size]))
                    self._begun.clear()
                else:
                    piece = bytes(data[at : at + size])
                at += size
                frames.append(self._describe(piece, value))
        except (ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError) as problem:
            # The frames before the error are not forwarded either, because the connection is about to be reset.
            raise FramingError(f"the received data is not msgpack-RPC: {problem!r:.200}") from None
        if at < len(data):
            self._begun.append(bytes(data[max(at, 0) :]))
        return frames

    def _describe(self, data: bytes, value: object) -> Frame:
        raise NotImplementedError


class PeerFramer(RpcFramer):
    """The framer for connections between nodes."""

    def __init__(self) -> None:
        super().__init__(PEER_FRAME_MAX, PEER_FRAME_MAX)

    def _describe(self, data: bytes, value: object) -> Frame:
        match value:
            case [2, "m", [_, _, bytes(payload), *_]]:
                kind, term = describe(payload)
                return Frame(data, kind, term, len(payload))
            case [2, "b", [int(tag), _, bytes(payload)]]:
                # A batch holds the heartbeats of several groups, each with its own term, so the frame has no single term.
                return Frame(data, _lookup_tag(tag)[0], 0, len(payload))
            case [2, str(method), _] if method not in ("m", "b"):
                return Frame(data, method[:KIND_CHARACTERS_MAX])
            case [0, _, str(method), list(params)]:
                return Frame(data, method[:KIND_CHARACTERS_MAX], handshake=(value[1], method, params))
            case [1, _, error, result]:
                return Frame(data, "welcome" if error is None else "refusal", handshake=result if result is not None else error)
            case _:
                return Frame(data, "unknown")


class ClientFramer(RpcFramer):
    """The framer for connections between clients and nodes."""

    def __init__(self) -> None:
        super().__init__(CLIENT_FRAME_MAX, CLIENT_ELEMENTS_MAX)

    def _describe(self, data: bytes, value: object) -> Frame:
        match value:
            case [kind, _, str(method), _] if kind == REQUEST:
                return Frame(data, method[:KIND_CHARACTERS_MAX])
            case [kind, str(method), _] if kind == NOTIFICATION:
                return Frame(data, method[:KIND_CHARACTERS_MAX])
            case [kind, _, _, _] if kind == RESPONSE:
                return Frame(data, "reply")
            case _:
                return Frame(data, "unknown")


class ReplyFramer(ClientFramer):
    """The framer for a node's replies to a client. Replies can be larger than requests."""

    def __init__(self) -> None:
        RpcFramer.__init__(self, PEER_FRAME_MAX, PEER_FRAME_MAX)


def describe(payload: bytes) -> tuple[str, int]:
    """Returns the type and term of a peer message from its first bytes. The term is 0 if the message has none."""
    head = payload[0] if payload else 0
    try:
        if not 0x90 <= head <= 0x9F:
            return _describe_by_unpacking(payload)
        tag, at = _unsigned(payload, 1)
        kind, place = _lookup_tag(tag)
        if place < 0:
            return kind, 0
        return (kind, _unsigned(payload, at)[0]) if place == 0 else _describe_by_unpacking(payload)
    except IndexError, KeyError:
        return "unknown", 0


def _unsigned(data: bytes, at: int) -> tuple[int, int]:
    """Returns the unsigned msgpack integer at offset `at` and the offset after it. Raises KeyError for any other type."""
    first = data[at]
    if first < 0x80:
        return first, at + 1
    end = at + 1 + _INT_SIZES[first]
    if end > len(data):
        raise IndexError
    return int.from_bytes(data[at + 1 : end], "big"), end


def _describe_by_unpacking(payload: bytes) -> tuple[str, int]:
    try:
        row = msgpack.unpackb(payload, use_list=False)
    except ValueError:
        return "unknown", 0
    if not isinstance(row, tuple) or not row or type(row[0]) is not int:
        return "unknown", 0
    kind, place = _lookup_tag(row[0])
    term = row[1 + place] if 0 <= place < len(row) - 1 else 0
    return kind, term if type(term) is int else 0


@cache
def _lookup_tag(tag: int) -> tuple[str, int]:
    """Returns a pair: the name of the message type with this tag, and the index of its `term` field, or -1 if it has none.

    The cache is bounded because the range of valid tags is bounded.
    """
    kind = MESSAGES.get(tag)
    if kind is None:
        return "unknown", -1
    names = [field.name for field in fields(cast(type, kind)) if field.init]
    return kind.__name__, names.index("term") if "term" in names else -1
