"""A directed link from node a to node b, with its fault and its counters.

The fault applies to every frame from a to b, regardless of which side opened the connection. Frame numbering restarts whenever a fault is
set, so the same seed and the same frames reproduce the same faults.
"""

import itertools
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
"""The maximum number of frame types that are counted separately. A limit is needed because a client may send any method name."""
_AT_RANDOM = 0x1F83D9ABFB41BD6B


@dataclass(slots=True)
class LinkCounters:
    """The counters of a link. They are plain integers and are read without locks."""

    frames: Counter[str] = field(default_factory=Counter)
    bytes: Counter[str] = field(default_factory=Counter)
    delivered: int = 0
    """The number of frames written, including duplicates."""
    delayed: int = 0
    """The number of frames that a delay, jitter or a bandwidth limit slowed down."""
    dropped: int = 0
    held: int = 0
    """The number of frames that were held back while the link was cut in stream mode."""
    duplicated: int = 0
    inverted: int = 0
    """The number of frames that were delivered out of order."""
    corrupted: int = 0
    torn: int = 0
    carried_over: int = 0
    """The number of frames that were delivered on a later connection than the one they were sent on."""
    sliced: int = 0
    """The number of frames that were sent in slices."""
    resets: int = 0
    closes: int = 0
    """The number of connections that a fault closed, or whose closing a fault delayed."""
    intended_ns: int = 0
    actual_ns: int = 0
    """The sum of the actual delays of all delivered frames. `intended_ns` is the sum of their intended delays."""
    late_ns_max: int = 0


class Layer(NamedTuple):
    """A fault that applies to each connection with the probability `share_ppm`. Each Toxiproxy toxic becomes one `Layer`."""

    share_ppm: int
    fault: Fault


class OpenPipe(Protocol):
    """The interface that a link needs from each `Pipe` (one direction of one connection) that carries the link's frames."""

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
        """The ID of the `FaultTransaction` (a set of faults that is applied atomically) that set this link's fault, or an empty string if
        there is none.
        """
        self.policy = DirectedLink(link_key(seed, *pair), self.fault.rule)
        self.counts = LinkCounters()
        self.effects: Counter[str] = Counter()
        """What the current fault itself has done, on all of its links. In contrast, `counts` includes events of any cause."""
        self.sequences = itertools.count()
        self.pipes: list[OpenPipe] = []
        """One pipe for each open connection, oldest first."""
        self.undelivered = UndeliveredFrames()
        self.connections = 0
        self.tap: Tap | None = None

    def __repr__(self) -> str:
        return f"<Link {self.name} {self.mode.value} {self.by or 'open'} pipes={len(self.pipes)}>"

    @property
    def is_open(self) -> bool:
        return self.fault.is_none and not self.layers

    def set(self, fault: Fault, seed: int, by: str, effects: Counter[str] | None = None) -> None:
        """Sets the fault that applies to all later frames. Earlier frames are still delivered or dropped as was already decided."""
        self.fault, self.seed, self.by = fault, seed, by
        self.effects = Counter() if effects is None else effects
        self.policy = DirectedLink(link_key(seed, *self.pair), fault.rule)
        self.changed()

    def changed(self) -> None:
        """Notifies every open connection that the link's fault or its toxics have changed."""
        for pipe in list(self.pipes):
            pipe.changed()

    def open(self) -> None:
        """Removes the link's fault."""
        self.set(no_fault(self.mode), self.seed, "")

    def fault_of_connection(self, number: int) -> Fault:
        """Returns the fault that applies to one connection.

        If the link has its own fault, that fault is returned. Otherwise the result combines the Toxiproxy toxics (`layers`) that were
        randomly selected for the connection.
        """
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
