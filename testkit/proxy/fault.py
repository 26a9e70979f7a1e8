"""The faults that a directed link can apply to its frames and connections.

The per-frame random decisions come from the simulator's `Rule`. This module adds the faults that only real connections have. As in the
simulator, each random choice is a pure function of (seed, link, frame number).
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from zlib import crc32

import msgpack

from quorate.testkit.engine_simulator.world.policy import PPM, Rule, mix

# These constants make the random choices of different faults independent.
_TEAR, _DAMAGE, _SLICE = 0xA54FF53A5F1D36F1, 0x510E527FADE682D1, 0x9B05688C2B3E6C1F
HEADER_BYTES = 4
"""The length of a peer frame's header, which consists of the array marker, the frame type and the length of the method name.

The receiver always detects corruption in these bytes. Corruption in later bytes could change the group name in the frame instead.
"""
PACKET_BYTES_MIN, PACKETS_PER_S_MAX = 1460, 100
"""A link with a bandwidth limit carries Ethernet's packets, or larger ones if there would be too many to time."""

_OPEN = Rule()


class Mode(Enum):
    """Whether a link behaves like TCP or like a datagram network."""

    STREAM = "stream"
    """TCP behaviour: a loss causes a stall followed by a burst, frames are never reordered, and a partition causes a stall."""
    MESSAGE = "message"
    """Datagram behaviour: frames can be dropped, duplicated and reordered, even across a reconnection."""


@dataclass(frozen=True, slots=True)
class Slicer:
    """Splits frames into slices of about `average_bytes`, which are sent `delay_ns` apart."""

    average_bytes: int
    variation_bytes: int = 0
    delay_ns: int = 0


@dataclass(frozen=True, slots=True)
class Fault:
    """The faults on one direction of a link. `rule.stream` is True if the link behaves like TCP."""

    rule: Rule = _OPEN
    forges: bool = False
    """True if corrupted payloads get a valid checksum, which simulates a Byzantine node."""
    tear_ppm: int = 0
    """The fraction of frames that are truncated at a random position, after which the connection is reset."""
    slicer: Slicer | None = None
    close_after_bytes: int | None = None
    """The exact number of bytes after which a connection is closed, even in the middle of a frame."""
    slow_close_ns: int = 0
    """The time by which the closing of a connection is delayed."""
    refuse: bool = False
    """True if new connections from the source to the destination are refused."""
    black_hole: bool = False
    """True if connections can be opened and accept data, but no data is delivered. In stream mode, a connection that has lost data is reset
    when the fault ends.
    """
    half_open: bool = False
    """True if the destination sees its connections reset, while the source gets no error and keeps sending."""
    reset_after_ns: int | None = None
    """The time after which both sides of a connection are reset. It is counted from the start of the fault, or from the start of the
    connection if that is later.
    """
    close_after_ns: int | None = None
    """The time after which both sides of a connection are closed normally. It is counted from the start of the fault, or from the start of
    the connection if that is later.
    """

    @property
    def passes_nothing(self) -> bool:
        """True if the link lets nothing through, not even a notification that a connection has closed."""
        return self.black_hole or self.half_open or (self.rule.cut and not self.rule.only and not self.rule.first)

    @property
    def is_none(self) -> bool:
        return self in (_NONE, _NONE_STREAM)


_NONE, _NONE_STREAM = Fault(), Fault(Rule(stream=True))


def no_fault(mode: Mode) -> Fault:
    return _NONE_STREAM if mode is Mode.STREAM else _NONE


def merged(faults: Sequence[Fault]) -> Fault:
    """Combines faults that apply to the same direction of a link. Their delays are added up, the lowest of their limits applies, and a flag
    is set if any of the faults sets it.
    """
    rules = [fault.rule for fault in faults]
    rule = replace(
        rules[0],
        delay_ns=sum(rule.delay_ns for rule in rules),
        jitter_ns=sum(rule.jitter_ns for rule in rules),
        bytes_per_s=_least(rule.bytes_per_s or None for rule in rules) or 0,
    )
    return Fault(
        rule,
        slicer=next((fault.slicer for fault in faults if fault.slicer is not None), None),
        close_after_bytes=_least(fault.close_after_bytes for fault in faults),
        slow_close_ns=sum(fault.slow_close_ns for fault in faults),
        black_hole=any(fault.black_hole for fault in faults),
        reset_after_ns=_least(fault.reset_after_ns for fault in faults),
        close_after_ns=_least(fault.close_after_ns for fault in faults),
    )


def _least(values: Iterable[int | None]) -> int | None:
    return min((value for value in values if value is not None), default=None)


def tears_at(key: int, frame: int, fault: Fault, size: int) -> int:
    """Returns the length to which the frame is truncated, from 1 to `size` - 1, or 0 if it stays intact."""
    if not fault.tear_ppm or size < 2:
        return 0
    bits = mix(key ^ _TEAR, frame)
    return 1 + (bits >> 20) % (size - 1) if bits % PPM < fault.tear_ppm else 0


def damaged(key: int, frame: int, data: bytes, payload_size: int, fault: Fault) -> bytes:
    """Returns the frame with one byte changed.

    A change in the header makes the reader lose the frame boundaries. A change in the payload is detected by the checksum.
    """
    bits, header = mix(key ^ _DAMAGE, frame), fault.rule.corrupt_header
    if fault.forges and payload_size:
        return _forged(bits, data)
    size = len(data)
    at = bits % min(HEADER_BYTES, size) if header or not payload_size else size - 1 - bits % payload_size
    changed = bytearray(data)
    changed[at] ^= 1 + (bits >> 32) % 255
    return bytes(changed)


def _forged(bits: int, data: bytes) -> bytes:
    """Returns the peer frame with one payload bit flipped and a checksum that matches the new payload."""
    kind, method, (about, _, payload) = msgpack.unpackb(data)
    changed = bytearray(payload)
    changed[bits % len(changed)] ^= 1 << (bits >> 32) % 8
    return msgpack.packb([kind, method, [about, crc32(changed), bytes(changed)]])


def packet_bytes(bytes_per_s: int) -> int:
    """Returns the size of the pieces in which a link with this bandwidth delivers a frame."""
    return max(PACKET_BYTES_MIN, bytes_per_s // PACKETS_PER_S_MAX)


def slices(key: int, frame: int, slicer: Slicer, data: bytes) -> list[bytes]:
    """Returns the slices in which the frame is sent."""
    pieces: list[bytes] = []
    at = 0
    while at < len(data):
        swing = mix(key ^ _SLICE, frame + len(pieces)) % (2 * slicer.variation_bytes + 1) - slicer.variation_bytes
        size = max(1, slicer.average_bytes + swing)
        pieces.append(data[at : at + size])
        at += size
    return pieces
