"""The faults that a directed link applies to its frames: delay, loss, duplication, reordering, corruption and partitions.

A decision is a pure function of the seed, the link, the frame number and the link's fault settings (`Rule`). The same seed and frames
produce the same faults, regardless of which side connected and how busy other links are. All arithmetic uses integers, so the results are
the same on every machine. Nothing here depends on virtual time, sockets or messages, so the fault proxy for live processes uses the same
functions.

Behaviour that depends on earlier frames (stream order, bandwidth and filters) is in directed_link.py. The links that a partition cuts are
chosen in faults/shapes.py.
"""

from dataclasses import dataclass, field
from enum import Enum
from hashlib import blake2b
from math import isqrt

PPM = 1_000_000

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_LOST: tuple[int, ...] = ()


class Jitter(Enum):
    """The distribution of the variable part of a delay. `Rule.jitter_ns` is its scale."""

    UNIFORM = "uniform"
    """A uniform distribution from 0 to the scale."""
    NORMAL = "normal"
    """A normal distribution around 0, whose standard deviation is the scale.

    The distribution is approximated by a sum of eight random values, so its tails end at 4.9 standard deviations. A negative total delay is
    clamped to 0.
    """
    EXPONENTIAL = "exponential"
    """An exponential distribution whose mean is the scale."""
    PARETO = "pareto"
    """A heavy-tailed Lomax distribution with exponent 2, whose mean is the scale. Its variance is finite only because samples are capped by
    `JITTER_SCALES_MAX`.
    """


# The maximum Pareto delay, as a multiple of the scale. A longer delay would have the same effect as a lost frame.
JITTER_SCALES_MAX = 100


@dataclass(frozen=True, slots=True)
class Rule:
    """The faults that apply to frames in one direction between two nodes. Rates are in parts per million, and times are in nanoseconds."""

    delay_ns: int = 0
    jitter_ns: int = 0
    """The scale of the extra delay of each frame, which is drawn from the distribution `jitter`."""
    drop_ppm: int = 0
    duplicate_ppm: int = 0
    reorder_ppm: int = 0
    """The fraction of frames that are delayed by up to `reorder_ns`, so that later frames overtake them."""
    reorder_ns: int = 0
    cut: bool = False
    """True for a silent partition: no frame passes, and neither side gets an error."""
    stream: bool = False
    """True if the link behaves like TCP.

    Jitter delays frames but never reorders them, and nothing is duplicated. A lost frame stalls the stream for a retransmission timeout,
    after which the delayed frames arrive in a burst. Cutting the link stalls the stream until the link is healed.
    """
    jitter: Jitter = Jitter.UNIFORM
    corrupt_ppm: int = 0
    """The fraction of frames that arrive corrupted. The receiver then closes the connection, so later frames that are in flight are lost
    too.
    """
    corrupt_header: bool = False
    """True if corruption affects the frame header, so that the reader loses the frame boundaries.

    If False, corruption affects the payload, where the checksum detects it.
    """
    bytes_per_s: int = 0
    """The bandwidth, or 0 for unlimited. Frames queue behind earlier frames, and the time in the queue is added to their delay."""
    only: frozenset[str] = frozenset()
    """The frame types to which these faults apply. If the set is empty, the faults apply to all types."""
    first: int = 0
    """If this is not 0, the faults apply only to the first frames of each type in each term, and this value is the number of
    those frames.
    """
    other: Rule | None = None
    """The faults for the frames that the `only` and `first` fields exclude. If this is None, those frames pass without delay."""
    plain: bool = field(init=False, compare=False, repr=False)
    """True if the `decide` function alone determines how a frame is delivered, so that no state from earlier frames is needed."""

    def __post_init__(self) -> None:
        plain = not (self.stream or self.corrupt_ppm or self.bytes_per_s or self.only or self.first)
        object.__setattr__(self, "plain", plain)


def link_key(seed: int, source: str, destination: str) -> int:
    """Returns the random key of one directed link. Different links and different seeds get independent random decisions."""
    return int.from_bytes(blake2b(f"{seed}/{source}>{destination}".encode(), digest_size=8).digest(), "big")


def mix(key: int, number: int) -> int:
    """Returns 64 pseudorandom bits for position `number` of the sequence `key` (the splitmix64 finalizer)."""
    bits = (key + number * _GOLDEN) & _MASK
    bits = ((bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    bits = ((bits ^ (bits >> 27)) * 0x94D049BB133111EB) & _MASK
    return bits ^ (bits >> 31)


def decide(key: int, frame: int, rule: Rule) -> tuple[int, ...]:
    """Decides how a frame is delivered, and returns one delay, in nanoseconds, for each copy that arrives. A lost frame has no copies, and
    a duplicated frame has two.
    """
    if rule.cut:
        return _LOST
    bits = mix(key, frame)
    if rule.drop_ppm and bits % PPM < rule.drop_ppm:
        return _LOST
    delay = rule.delay_ns
    if rule.jitter_ns:
        if rule.jitter is Jitter.UNIFORM:
            delay += (bits >> 20) % rule.jitter_ns
        else:
            delay = max(0, delay + spread(rule.jitter, rule.jitter_ns, mix(bits, 1)))
    if not rule.reorder_ppm and not rule.duplicate_ppm:
        return (delay,)
    more = mix(bits, frame)
    if rule.reorder_ppm and more % PPM < rule.reorder_ppm:
        delay += (more >> 32) % (rule.reorder_ns + 1)
    if rule.duplicate_ppm and (more >> 20) % PPM < rule.duplicate_ppm:
        return (delay, delay + (more >> 40) % (rule.reorder_ns + rule.jitter_ns + 1))
    return (delay,)


def corrupts(key: int, frame: int, rule: Rule) -> bool:
    """Returns whether the frame arrives corrupted. The result is independent of `decide`."""
    return bool(rule.corrupt_ppm) and mix(key ^ _GOLDEN, frame) % PPM < rule.corrupt_ppm


def spread(jitter: Jitter, scale_ns: int, bits: int) -> int:
    """Draws one sample from the distribution, using 64 random bits."""
    match jitter:
        case Jitter.UNIFORM:
            return bits % scale_ns if scale_ns else 0
        case Jitter.NORMAL:
            # Irwin-Hall: the sum of eight bytes has the standard deviation sqrt(8 * (256**2 - 1) / 12) = 209.0.
            return (2 * sum(bits.to_bytes(8, "big")) - 8 * 255) * scale_ns // 418
        case Jitter.EXPONENTIAL:
            # -ln(u) = (32 - log2(u * 2**32)) * ln 2, in units of 2**-16.
            return ((32 << 16) - _log2((bits >> 32) + 1)) * _LN_2 * scale_ns >> 32
        case Jitter.PARETO:
            # 1 / sqrt(u) - 1, with u = (upper bits + 1) / 2**32.
            return min(JITTER_SCALES_MAX * scale_ns, (scale_ns << 32) // isqrt((bits >> 32) + 1 << 32) - scale_ns)


_LN_2 = 45_426
"""ln 2 in units of 2**-16."""


def _log2(number: int) -> int:
    """Returns log2 of a positive integer in units of 2**-16.

    Squaring a number doubles its logarithm, so each squaring yields one more bit of the result.
    """
    whole = number.bit_length() - 1
    fraction = (number << 32) >> whole  # between 1 and 2, in units of 2**-32
    logarithm = whole
    for _ in range(16):
        fraction = fraction * fraction >> 32
        carry = fraction >> 33
        fraction >>= carry
        logarithm = logarithm << 1 | carry
    return logarithm
