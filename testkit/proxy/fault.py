"""Everything that a directed link may do to its frames and connections.

The random decisions per frame are the simulator's (`Rule`); faults that only real connections have are added here. Each random choice is a
pure function of (seed, link, frame number), like those of the policy."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from zlib import crc32

import msgpack

from quorate.testkit.engine_simulator.world.policy import PPM, Rule, mix

# These make the random choices of one fault independent of those of another.
_TEAR, _DAMAGE, _SLICE = 0xA54FF53A5F1D36F1, 0x510E527FADE682D1, 0x9B05688C2B3E6C1F
HEADER_BYTES = 4
"""Of a peer's frame: array, type and the length of the method. Damage there is always detected; further on it might change the group's
name."""

_OPEN = Rule()


class Mode(Enum):
    """Whether a link behaves like TCP or like datagrams."""

    STREAM = "stream"
    """As TCP shows it: a loss is a stall and then a burst, nothing overtakes, a partition is a stall."""
    MESSAGE = "message"
    """As a network of datagrams: frames are lost, doubled and overtake one another, also over a reconnection."""


@dataclass(frozen=True, slots=True)
class Slicer:
    """Frames leave in pieces of about this size, so much apart."""

    average_bytes: int
    variation_bytes: int = 0
    delay_ns: int = 0


@dataclass(frozen=True, slots=True)
class Fault:
    """One direction of a link. `rule.stream` is the link's mode."""

    rule: Rule = _OPEN
    forges: bool = False
    """Damaged payloads get a valid checksum: it simulates a Byzantine node."""
    tear_ppm: int = 0
    """This share of the frames is cut somewhere inside, and the connection is reset there."""
    slicer: Slicer | None = None
    close_after_bytes: int | None = None
    """Exactly so many bytes of a connection pass, then it is closed, also inside a frame."""
    slow_close_ns: int = 0
    """The close of a connection is delayed by this."""
    refuse: bool = False
    """New connections of the source to the destination are refused."""
    black_hole: bool = False
    """Connections open and accept data, but nothing arrives. A stream that lost data is reset when the fault ends."""
    half_open: bool = False
    """The destination sees its connections reset; the source gets no error and goes on sending."""
    reset_after_ns: int | None = None
    """Connections are reset on both sides so long after the fault or the connection began."""
    close_after_ns: int | None = None
    """The same with an orderly close."""

    @property
    def passes_nothing(self) -> bool:
        """Not even the end of a connection."""
        return self.black_hole or self.half_open or (self.rule.cut and not self.rule.only and not self.rule.first)

    @property
    def is_none(self) -> bool:
        return self in (_NONE, _NONE_STREAM)


_NONE, _NONE_STREAM = Fault(), Fault(Rule(stream=True))


def no_fault(mode: Mode) -> Fault:
    return _NONE_STREAM if mode is Mode.STREAM else _NONE


def merged(faults: Sequence[Fault]) -> Fault:
    """Combines one or more faults of one direction: delays add up, the lowest limit applies, and any fault can set a flag."""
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
    """After how many bytes this frame is torn: from 1 to size - 1; 0 if it stays whole."""
    if not fault.tear_ppm or size < 2:
        return 0
    bits = mix(key ^ _TEAR, frame)
    return 1 + (bits >> 20) % (size - 1) if bits % PPM < fault.tear_ppm else 0


def damaged(key: int, frame: int, data: bytes, payload_size: int, fault: Fault) -> bytes:
    """The frame with one byte changed: in its header, so that the reader loses the frame boundaries, or in its payload, which the checksum
    detects."""
    bits, header = mix(key ^ _DAMAGE, frame), fault.rule.corrupt_header
    if fault.forges and payload_size:
        return _forged(bits, data)
    size = len(data)
    at = bits % min(HEADER_BYTES, size) if header or not payload_size else size - 1 - bits % payload_size
    changed = bytearray(data)
    changed[at] ^= 1 + (bits >> 32) % 255
    return bytes(changed)


def _forged(bits: int, data: bytes) -> bytes:
    """The frame of a peer with one bit of its payload changed, and the checksum of that."""
    kind, method, (about, _, payload) = msgpack.unpackb(data)
    changed = bytearray(payload)
    changed[bits % len(changed)] ^= 1 << (bits >> 32) % 8
    return msgpack.packb([kind, method, [about, crc32(changed), bytes(changed)]])


def slices(key: int, frame: int, slicer: Slicer, data: bytes) -> list[bytes]:
    """The pieces in which the frame leaves."""
    pieces: list[bytes] = []
    at = 0
    while at < len(data):
        swing = mix(key ^ _SLICE, frame + len(pieces)) % (2 * slicer.variation_bytes + 1) - slicer.variation_bytes
        size = max(1, slicer.average_bytes + swing)
        pieces.append(data[at : at + size])
        at += size
    return pieces
