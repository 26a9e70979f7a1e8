"""Faults as values: what a person asks for, before anything is injected.

`str(fault)` is text that `vocabulary.parse` reads back as the same fault. A fault of links also knows its `payload`: one fault in the body
of the proxy's `PUT /faults`, whose field names are those of the simulator. The docstrings are the help texts of `quorate chaos FAULT`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

from quorate.errors import BadRequest
from quorate.units import format_duration, format_number, format_size

Names = tuple[str, ...]
"""Names of nodes, or words that select nodes; or links, as "n1>n2"."""
ALL_LINKS: Names = ("*",)
Settings = dict[str, object]

DELIVERED: Names = ("delivered",)
LOST: Names = ("dropped", "held")
FORGED = "forged"


class NotAFault(BadRequest):
    """The text is not a fault, or this cluster cannot have it. Nothing was broken."""


def format_share(value: float) -> str:
    return f"{format_number(value * 100)}%"


def format_nodes(nodes: Names) -> str:
    """As typed in a shell, where * would be expanded."""
    return ",".join("all" if node == "*" else node for node in nodes)


def format_links(links: Names) -> str:
    return "" if links == ALL_LINKS else "".join(f" --link {link}" for link in links)


@dataclass(frozen=True, slots=True)
class Fault:
    """Base of all faults."""

    verb: ClassVar[str]

    def arguments(self) -> str:
        """The text that follows the verb."""
        return ""

    def __str__(self) -> str:
        return f"{self.verb} {self.arguments()}".rstrip()


# Faults of links, injected by the fault proxy.


@dataclass(frozen=True, slots=True)
class LinkFault(Fault):
    """Base of the faults that the fault proxy injects."""

    _counters: ClassVar[Names] = LOST

    @property
    def counters(self) -> Names:
        """The proxy's counters of which at least one grows if the fault has an effect."""
        return self._counters

    def settings(self) -> Settings:
        """Its fields in the payload."""
        return {}

    def payload(self) -> Settings:
        """A fault by its shape: the proxy works out which links it cuts."""
        return {"shape": {"kind": self.verb, **self.settings()}}


@dataclass(frozen=True, slots=True)
class Partition(LinkFault):
    """Cut groups of nodes off from one another, in both directions. Nodes in no group reach all others."""

    groups: tuple[Names, ...]
    verb: ClassVar[str] = "partition"

    def arguments(self) -> str:
        return " / ".join(map(format_nodes, self.groups))

    def payload(self) -> Settings:
        if len(self.groups) == 2:
            left, right = self.groups
            # Proxies of earlier releases know this shape only by its alias.
            return {"shape": {"kind": "halves", "left": [*left], "right": [*right]}}
        pairs = [(one, other) for one in self.groups for other in self.groups if one is not other]
        return {"links": [f"{','.join(one)}>{','.join(other)}" for one, other in pairs], "cut": True}


@dataclass(frozen=True, slots=True)
class Isolate(LinkFault):
    """Cut one node off from all others."""

    node: str
    verb: ClassVar[str] = "isolate"

    def arguments(self) -> str:
        return self.node

    def settings(self) -> Settings:
        return {"node": self.node}


@dataclass(frozen=True, slots=True)
class Minority(LinkFault):
    """Cut a minority of the nodes off from the rest: the given node, if any, and others chosen by the seed."""

    node: str = ""
    verb: ClassVar[str] = "minority"

    def arguments(self) -> str:
        return self.node

    def settings(self) -> Settings:
        return {"node": self.node}


@dataclass(frozen=True, slots=True)
class OneWay(LinkFault):
    """Lose everything from the first nodes to the second ones. The opposite direction stays open."""

    sources: Names
    destinations: Names
    verb: ClassVar[str] = "one-way"

    def arguments(self) -> str:
        return f"{format_nodes(self.sources)} / {format_nodes(self.destinations)}"

    def settings(self) -> Settings:
        return {"sources": [*self.sources], "destinations": [*self.destinations]}


@dataclass(frozen=True, slots=True)
class Bridge(LinkFault):
    """Split the cluster into two halves that are connected through one node only. That node is the middle one of the given order."""

    nodes: Names = ()
    verb: ClassVar[str] = "bridge"

    def arguments(self) -> str:
        return format_nodes(self.nodes)

    def settings(self) -> Settings:
        return {"nodes": [*self.nodes]}


@dataclass(frozen=True, slots=True)
class Ring(LinkFault):
    """Let every node reach a majority, no two nodes the same one. Takes four nodes or more."""

    nodes: Names = ()
    verb: ClassVar[str] = "ring"

    def arguments(self) -> str:
        return format_nodes(self.nodes)

    def settings(self) -> Settings:
        return {"nodes": [*self.nodes]}


@dataclass(frozen=True, slots=True)
class Flapping(LinkFault):
    """Take links down for this long and up for as long, again and again."""

    period_ms: float
    links: Names = field(default=ALL_LINKS, kw_only=True)
    verb: ClassVar[str] = "flapping"

    def arguments(self) -> str:
        return format_duration(self.period_ms, "parseable") + format_links(self.links)

    def settings(self) -> Settings:
        return {"links": [*self.links], "half_period_ms": self.period_ms}


@dataclass(frozen=True, slots=True)
class Swizzle(LinkFault):
    """Stop links one after another at this interval, and restore them one by one in another order, again and again."""

    step_ms: float
    links: Names = field(default=ALL_LINKS, kw_only=True)
    verb: ClassVar[str] = "swizzle"

    def arguments(self) -> str:
        return format_duration(self.step_ms, "parseable") + format_links(self.links)

    def settings(self) -> Settings:
        return {"links": [*self.links], "step_ms": self.step_ms}


@dataclass(frozen=True, slots=True)
class PerLinkFault(LinkFault):
    """Base of the faults that act on each link by itself. Several of different kinds may be mixed on the same links."""

    links: Names = field(default=ALL_LINKS, kw_only=True)

    def __str__(self) -> str:
        return f"{self.verb} {self.arguments()}".rstrip() + format_links(self.links)

    def payload(self) -> Settings:
        return {"links": [*self.links], **self.settings()}


@dataclass(frozen=True, slots=True)
class Cut(PerLinkFault):
    """Let nothing pass on these links."""

    verb: ClassVar[str] = "cut"

    def settings(self) -> Settings:
        return {"cut": True}


@dataclass(frozen=True, slots=True)
class Delay(PerLinkFault):
    """Deliver every frame later by this time."""

    delay_ms: float
    verb: ClassVar[str] = "delay"
    _counters: ClassVar[Names] = DELIVERED

    def arguments(self) -> str:
        return format_duration(self.delay_ms, "parseable")

    def settings(self) -> Settings:
        return {"delay_ms": self.delay_ms}


@dataclass(frozen=True, slots=True)
class Jitter(PerLinkFault):
    """Delay each frame by a random time. uniform: from delay - jitter to delay + jitter. normal: the jitter is the standard deviation.
    exponential and pareto: the delay is the minimum, and the jitter is the mean of what is added to it."""

    delay_ms: float
    jitter_ms: float
    distribution: str = "uniform"
    verb: ClassVar[str] = "jitter"
    _counters: ClassVar[Names] = DELIVERED

    def arguments(self) -> str:
        distribution = "" if self.distribution == "uniform" else f" --dist {self.distribution}"
        return f"{format_duration(self.delay_ms, 'parseable')}±{format_duration(self.jitter_ms, 'parseable')}{distribution}"

    def settings(self) -> Settings:
        minimum_ms, scale_ms = self.delay_ms, self.jitter_ms
        if self.distribution == "uniform":
            minimum_ms, scale_ms = self.delay_ms - self.jitter_ms, 2 * self.jitter_ms
        return {"delay_ms": minimum_ms, "jitter_ms": scale_ms, "jitter": self.distribution}


@dataclass(frozen=True, slots=True)
class Drop(PerLinkFault):
    """Lose this share of the frames. `--only`: of these types. `--first`: only the first N of each type in each term."""

    share: float
    only: Names = ()
    first: int = 0
    verb: ClassVar[str] = "drop"

    def arguments(self) -> str:
        only = "".join(f" --only {type_name}" for type_name in self.only)
        return f"{format_share(self.share)}{only}{f' --first {self.first}' if self.first else ''}"

    def settings(self) -> Settings:
        return {"drop": self.share, "only": [*self.only], "first": self.first}


@dataclass(frozen=True, slots=True)
class Duplicate(PerLinkFault):
    """Deliver this share of the frames twice."""

    share: float
    verb: ClassVar[str] = "duplicate"
    _counters: ClassVar[Names] = ("duplicated",)

    def arguments(self) -> str:
        return format_share(self.share)

    def settings(self) -> Settings:
        return {"duplicate": self.share}


@dataclass(frozen=True, slots=True)
class Reorder(PerLinkFault):
    """Hold this share of the frames back for up to this time, so that later ones overtake them."""

    share: float
    by_ms: float
    verb: ClassVar[str] = "reorder"
    _counters: ClassVar[Names] = ("inverted",)

    def arguments(self) -> str:
        return f"{format_share(self.share)} {format_duration(self.by_ms, 'parseable')}"

    def settings(self) -> Settings:
        return {"reorder": self.share, "reorder_ms": self.by_ms}


@dataclass(frozen=True, slots=True)
class Corrupt(PerLinkFault):
    """Change one byte of this share of the frames. payload: the checksum detects it. header: the reader loses the frame boundary.
    forged: one bit of the payload, with a matching checksum, as only a malicious node would send it: for runs that must fail."""

    share: float
    part: str = "payload"
    verb: ClassVar[str] = "corrupt"
    _counters: ClassVar[Names] = ("corrupted",)

    def arguments(self) -> str:
        return format_share(self.share) + ("" if self.part == "payload" else f" --part {self.part}")

    def settings(self) -> Settings:
        return {"corrupt": self.share, "corrupt_part": self.part}


@dataclass(frozen=True, slots=True)
class Bandwidth(PerLinkFault):
    """Limit the throughput of each link."""

    bytes_per_s: int
    verb: ClassVar[str] = "bandwidth"
    _counters: ClassVar[Names] = DELIVERED

    def arguments(self) -> str:
        return format_size(self.bytes_per_s, "parseable") + "/s"

    def settings(self) -> Settings:
        return {"bytes_per_s": self.bytes_per_s}


@dataclass(frozen=True, slots=True)
class Refuse(PerLinkFault):
    """Reset the connections and refuse new ones."""

    verb: ClassVar[str] = "refuse"
    _counters: ClassVar[Names] = ("resets",)

    def settings(self) -> Settings:
        return {"refuse": True, "reset_after_ms": 0}


@dataclass(frozen=True, slots=True)
class BlackHole(PerLinkFault):
    """Accept connections and everything sent on them, and deliver nothing. Neither end gets an error."""

    verb: ClassVar[str] = "black-hole"

    def settings(self) -> Settings:
        return {"black_hole": True}


@dataclass(frozen=True, slots=True)
class Reset(PerLinkFault):
    """Reset connections on both sides, this long after the fault or the connection began."""

    after_ms: float = 0
    verb: ClassVar[str] = "reset"
    _counters: ClassVar[Names] = ("resets",)

    def arguments(self) -> str:
        return f"--after {format_duration(self.after_ms, 'parseable')}" if self.after_ms else ""

    def settings(self) -> Settings:
        return {"reset_after_ms": self.after_ms}


@dataclass(frozen=True, slots=True)
class HalfOpen(PerLinkFault):
    """Reset connections at the destination only. The source gets no error and goes on sending."""

    verb: ClassVar[str] = "half-open"

    def settings(self) -> Settings:
        return {"half_open": True}


@dataclass(frozen=True, slots=True)
class Tear(PerLinkFault):
    """Send only a part of this share of the frames, and reset the connection there."""

    share: float
    verb: ClassVar[str] = "tear"
    _counters: ClassVar[Names] = ("torn",)

    def arguments(self) -> str:
        return format_share(self.share)

    def settings(self) -> Settings:
        return {"tear": self.share}


@dataclass(frozen=True, slots=True)
class Slicer(PerLinkFault):
    """Send frames in pieces of about this size, with a pause in between."""

    piece_bytes: int
    pause_ms: float = 0
    verb: ClassVar[str] = "slicer"
    _counters: ClassVar[Names] = ("sliced",)

    def arguments(self) -> str:
        return format_size(self.piece_bytes, "parseable") + (f" {format_duration(self.pause_ms, 'parseable')}" if self.pause_ms else "")

    def settings(self) -> Settings:
        pieces = {"average_bytes": self.piece_bytes, "variation_bytes": self.piece_bytes // 2, "delay_us": round(self.pause_ms * 1_000)}
        return {"slice": pieces}


@dataclass(frozen=True, slots=True)
class SlowClose(PerLinkFault):
    """Report the end of a connection to the other side this much later, so that a dead peer is noticed late."""

    delay_ms: float
    verb: ClassVar[str] = "slow-close"
    _counters: ClassVar[Names] = ("closes",)

    def arguments(self) -> str:
        return format_duration(self.delay_ms, "parseable")

    def settings(self) -> Settings:
        return {"slow_close_ms": self.delay_ms}


@dataclass(frozen=True, slots=True)
class LimitData(PerLinkFault):
    """Close each connection after this many bytes, even in the middle of a frame."""

    bytes: int
    verb: ClassVar[str] = "limit-data"
    _counters: ClassVar[Names] = ("closes",)

    def arguments(self) -> str:
        return format_size(self.bytes, "parseable")

    def settings(self) -> Settings:
        return {"close_after_bytes": self.bytes}


@dataclass(frozen=True, slots=True)
class Mix(LinkFault):
    """Several faults at once on the same links, each of another kind. Begun one after the other, only the newest would act on a link."""

    parts: tuple[PerLinkFault, ...]
    verb: ClassVar[str] = "mix"

    @property
    def counters(self) -> Names:
        return tuple(dict.fromkeys(counter for part in self.parts for counter in part.counters))

    @property
    def links(self) -> Names:
        return self.parts[0].links

    def __str__(self) -> str:
        return " + ".join(str(replace(part, links=ALL_LINKS)) for part in self.parts) + format_links(self.links)

    def payload(self) -> Settings:
        merged: Settings = {}
        for part in self.parts:
            merged |= part.payload()
        return merged

    @classmethod
    def of(cls, parts: Sequence[Fault]) -> "Mix":
        """NotAFault if these cannot be on one link at once."""
        per_link: list[PerLinkFault] = []
        for part in parts:
            if not isinstance(part, PerLinkFault):
                raise NotAFault(f"`{part}` cannot be mixed with others by +, because it is not a fault of single links; begin it by itself")
            per_link.append(part)
        named = list(dict.fromkeys(part.links for part in per_link if part.links != ALL_LINKS))
        if len(named) > 1:
            raise NotAFault("all parts of a mix act on the same links: give --link once, or begin the faults one by one")
        per_link = [replace(part, links=named[0] if named else ALL_LINKS) for part in per_link]
        names = [name for part in per_link for name, value in part.settings().items() if value]
        if repeated := next((name for name in names if names.count(name) > 1), ""):
            raise NotAFault(f"two parts of this mix set {repeated}; each part has to be of another kind")
        if any(isinstance(part, Drop) and (part.only or part.first) for part in per_link):
            raise NotAFault("--only and --first of a drop would apply to the other parts too: begin them one by one, on other links")
        return cls(tuple(per_link))


def blocks_links(fault: Fault) -> bool:
    """Whether nothing gets through on the links of this fault, at least for a time."""
    match fault:
        case Mix(parts=parts):
            return any(map(blocks_links, parts))
        case Cut() | Refuse() | BlackHole() | HalfOpen() | Reset(after_ms=0) | Drop(share=1, only=(), first=0):
            return True
        case PerLinkFault():
            return False
    return isinstance(fault, LinkFault)  # every shape cuts links


def forges_frames(fault: Fault) -> bool:
    """Whether frames are changed as a malicious node would do it, which no engine tolerates."""
    return any(map(forges_frames, fault.parts)) if isinstance(fault, Mix) else isinstance(fault, Corrupt) and fault.part == FORGED


# Faults of nodes.


@dataclass(frozen=True, slots=True)
class NodeFault(Fault):
    """Base of the faults that hit whole nodes."""

    nodes: Names
    ends_itself: ClassVar[bool] = False
    """The node ends the fault when its time is over. Otherwise whoever began the fault has to end it: by a start, a signal, a membership
    change."""

    def arguments(self) -> str:
        return format_nodes(self.nodes)


@dataclass(frozen=True, slots=True)
class ProcessFault(NodeFault):
    """Base of the faults of processes."""


@dataclass(frozen=True, slots=True)
class Kill(ProcessFault):
    """Kill the process (kill -9); it is started again at the end. With `--faults` this is a power failure: what was not synced is lost.
    `--lose-unsynced` stalls the disk first, so that there is something to lose; `--torn-tail` does too, and then all of it reaches the disk
    except the end of the last write."""

    lose_unsynced: bool = False
    torn_tail: bool = False
    verb: ClassVar[str] = "kill"

    def arguments(self) -> str:
        return format_nodes(self.nodes) + (" --torn-tail" if self.torn_tail else " --lose-unsynced" if self.lose_unsynced else "")


@dataclass(frozen=True, slots=True)
class Stop(ProcessFault):
    """Stop the process in order, with a leadership transfer; it is started again at the end."""

    verb: ClassVar[str] = "stop"


@dataclass(frozen=True, slots=True)
class Restart(ProcessFault):
    """Stop the process in order and start it at once."""

    verb: ClassVar[str] = "restart"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class Pause(ProcessFault):
    """Suspend the process (SIGSTOP) while its connections stay open; it continues at the end."""

    verb: ClassVar[str] = "pause"


@dataclass(frozen=True, slots=True)
class DeviceFault(NodeFault):
    """Base of the faults of clocks and disks, which are set in the running node."""


@dataclass(frozen=True, slots=True)
class Clock(DeviceFault):
    """Make the node's clock jump, or drift, or both. At the end it is set right, which is another jump."""

    offset_ms: int = 0
    drift_ppm: int = 0
    verb: ClassVar[str] = "clock"
    ends_itself: ClassVar[bool] = True

    def arguments(self) -> str:
        offset = f" {'+' if self.offset_ms > 0 else '-'}{format_duration(abs(self.offset_ms), 'parseable')}" if self.offset_ms else ""
        return f"{format_nodes(self.nodes)}{offset}{f' drift {self.drift_ppm}ppm' if self.drift_ppm else ''}"


@dataclass(frozen=True, slots=True)
class SlowDisk(DeviceFault):
    """Make every fsync take this much longer."""

    delay_ms: float
    verb: ClassVar[str] = "slow-disk"
    ends_itself: ClassVar[bool] = True

    def arguments(self) -> str:
        return f"{format_nodes(self.nodes)} {format_duration(self.delay_ms, 'parseable')}"


@dataclass(frozen=True, slots=True)
class StallDisk(DeviceFault):
    """Let no fsync return before the fault ends."""

    verb: ClassVar[str] = "stall-disk"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class FullDisk(DeviceFault):
    """Fail all writes (ENOSPC). The replica stops at its next batch, and is started again at the end."""

    verb: ClassVar[str] = "full-disk"


@dataclass(frozen=True, slots=True)
class FailDisk(DeviceFault):
    """Fail every fsync (EIO). The replica stops, and is started again at the end."""

    verb: ClassVar[str] = "fail-disk"


@dataclass(frozen=True, slots=True)
class LyingDisk(DeviceFault):
    """Let fsync succeed and do nothing. No engine survives the crash of a majority of such disks: for runs that must fail."""

    verb: ClassVar[str] = "lying-disk"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class MemberFault(NodeFault):
    """Base of the faults that change who votes: membership changes, and lost disks, after which a member is replaced."""


@dataclass(frozen=True, slots=True)
class FlipBit(MemberFault):
    """Kill the node, flip a bit in the middle of its log, and start it: it refuses to run. At the end its disk is replaced."""

    verb: ClassVar[str] = "flip-bit"


@dataclass(frozen=True, slots=True)
class WipeDisk(MemberFault):
    """Restart the node under its name with an empty disk, with which it must not vote. At the end the member is replaced."""

    verb: ClassVar[str] = "wipe-disk"


@dataclass(frozen=True, slots=True)
class Remove(MemberFault):
    """Remove the node from the cluster; at the end it is a voter again."""

    verb: ClassVar[str] = "remove"


@dataclass(frozen=True, slots=True)
class Learner(MemberFault):
    """Remove the node and add it as a learner, which receives everything and does not vote; at the end it votes again."""

    verb: ClassVar[str] = "learner"


@dataclass(frozen=True, slots=True)
class Transfer(MemberFault):
    """Transfer the leadership to this node, or to any that has caught up."""

    nodes: Names = ()
    verb: ClassVar[str] = "transfer"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class PromoteByHand(MemberFault):
    """Make a node of a log-shipping cluster the primary, whatever the old one does. What the old one had not yet shipped is lost."""

    verb: ClassVar[str] = "promote-by-hand"
    ends_itself: ClassVar[bool] = True
