"""One directed link (a, b): its fault, its policy, its counts. They apply to every frame from a to b, whichever side connected.

The rule: a link's decisions are numbered by its own frames since the fault was set, so that the same seed and the same frames give
the same faults again.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.world.directed_link import Delivery, DirectedLink
from quorate.testkit.engine_simulator.world.policy import PPM, link_key, mix
from quorate.testkit.proxy.events import Events
from quorate.testkit.proxy.fault import Fault, Mode, merged, no_fault
from quorate.testkit.proxy.framing import Frame
from quorate.testkit.proxy.in_flight import UndeliveredFrames
from quorate.testkit.proxy.tap import Tap

KINDS_MAX = 256
"""Types that are counted separately; a client may send any method name."""
_AT_RANDOM = 0x1F83D9ABFB41BD6B


@dataclass(slots=True)
class Counts:
    """Plain ints, read without locks."""

    frames: Counter[str] = field(default_factory=Counter)
    bytes: Counter[str] = field(default_factory=Counter)
    delivered: int = 0
    """Copies written."""
    dropped: int = 0
    held: int = 0
    """Frames of a stream that a cut held back."""
    duplicated: int = 0
    inverted: int = 0
    """Frames that arrived after a later one."""
    corrupted: int = 0
    torn: int = 0
    carried_over: int = 0
    """Frames that were delivered on a later connection than they were sent on."""
    sliced: int = 0
    """Frames that left in pieces."""
    resets: int = 0
    closes: int = 0
    """Connections that a fault closed, or whose end it held up."""
    intended_ns: int = 0
    actual_ns: int = 0
    """Sums over the copies delivered: the decided delay, and the actual one."""
    late_ns_max: int = 0


class Layer(NamedTuple):
    """One fault that applies to connections by chance: a toxic with a toxicity."""

    share_ppm: int
    fault: Fault


class OpenPipe(Protocol):
    """What a link needs of each pipe that carries its frames."""

    queued_bytes: int

    @property
    def queued_frames(self) -> int: ...

    def changed(self) -> None: ...


class Link:
    def __init__(self, pair: Pair, mode: Mode, seed: int, events: Events) -> None:
        self.pair = pair
        self.name = f"{pair[0]}>{pair[1]}"
        self.mode = mode
        self.seed = seed
        self.events = events
        self.fault = no_fault(mode)
        self.layers: tuple[Layer, ...] = ()
        self.by = ""
        """The transaction that set the fault; empty if nothing does."""
        self.policy = DirectedLink(link_key(seed, *pair), self.fault.rule)
        self.counts = Counts()
        self.pipes: list[OpenPipe] = []
        """One for each open connection, oldest first."""
        self.undelivered = UndeliveredFrames()
        self.connections = 0
        self.tap: Tap | None = None

    def __repr__(self) -> str:
        return f"<Link {self.name} {self.mode.value} {self.by or 'open'} pipes={len(self.pipes)}>"

    @property
    def is_open(self) -> bool:
        return self.fault.is_none and not self.layers

    def set(self, fault: Fault, seed: int, by: str) -> None:
        """Applies from now on. Decisions about earlier frames stay."""
        self.fault, self.seed, self.by = fault, seed, by
        self.policy = DirectedLink(link_key(seed, *self.pair), fault.rule)
        self.changed()

    def changed(self) -> None:
        """Apply the current fault or layers to every connection."""
        for pipe in list(self.pipes):
            pipe.changed()

    def open(self) -> None:
        """Nothing happens to frames any more."""
        self.set(no_fault(self.mode), self.seed, "")

    def fault_of_connection(self, number: int) -> Fault:
        """The fault of this connection: the link's, or the layers that were chosen for it at random."""
        if not self.layers or not self.fault.is_none:
            return self.fault
        key = link_key(self.seed, *self.pair) ^ _AT_RANDOM
        chosen = [layer.fault for at, layer in enumerate(self.layers) if mix(key + at, number) % PPM < layer.share_ppm]
        return merged(chosen) if chosen else self.fault

    def record_decision(self, number: int, frame: Frame, what: str, delivery: Delivery) -> None:
        self.events.add(
            "frame",
            link=self.name,
            frame=number,
            type=frame.kind,
            term=frame.term,
            size=len(frame.data),
            fate=what,
            delays_ns=list(delivery.delays_ns),
            corrupt=delivery.corrupt,
        )

    def count(self, frame: Frame) -> None:
        counts = self.counts
        kind = frame.kind if frame.kind in counts.frames or len(counts.frames) < KINDS_MAX else "other"
        counts.frames[kind] += 1
        counts.bytes[kind] += len(frame.data)
        if self.tap is not None:
            frame.tapped_frame = self.tap.see(self.name, frame.kind, frame.term)

    @property
    def queued_frames(self) -> int:
        return sum(pipe.queued_frames for pipe in self.pipes)

    @property
    def queued_bytes(self) -> int:
        return sum(pipe.queued_bytes for pipe in self.pipes)
