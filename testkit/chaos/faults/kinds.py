"""Defines faults as immutable values that describe what to inject.

`vocabulary.parse` reads `str(fault)` back as the same fault. A link fault also has a `payload`, which is its entry in the body of the
proxy's `PUT /faults` request and uses the simulator's field names. The docstrings of the fault classes are the help texts of `quorate chaos
FAULT`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

from quorate.errors import BadRequest
from quorate.units import format_duration, format_number, format_size

Names = tuple[str, ...]
"""Node names, node selectors, or links such as "n1>n2"."""
ALL_LINKS: Names = ("*",)
Settings = dict[str, object]

DELAYED: Names = ("delayed",)
LOST: Names = ("dropped", "held")
FORGED = "forged"


class NotAFault(BadRequest):
    """The fault is invalid, or it is impossible on this cluster. Nothing was injected."""


def format_share(value: float) -> str:
    return f"{format_number(value * 100)}%"


def format_nodes(nodes: Names) -> str:
    """Formats a list of nodes for a command line. The selector `*` is written as `all`, because a shell would expand `*`."""
    return ",".join("all" if node == "*" else node for node in nodes)


def format_links(links: Names) -> str:
    return "" if links == ALL_LINKS else "".join(f" --link {link}" for link in links)


@dataclass(frozen=True, slots=True)
class Fault:
    """The base class of all faults."""

    verb: ClassVar[str]

    def arguments(self) -> str:
        """Returns the fault's arguments in command-line syntax, without the fault's name."""
        return ""

    def __str__(self) -> str:
        return f"{self.verb} {self.arguments()}".rstrip()


# Link faults, which the fault proxy injects


@dataclass(frozen=True, slots=True)
class LinkFault(Fault):
    """The base class of the faults that the fault proxy injects."""

    _counters: ClassVar[Names] = LOST

    @property
    def counters(self) -> Names:
        """The names of the effects that the proxy counts for this fault. All of them are 0 if the fault has had no effect."""
        return self._counters

    def settings(self) -> Settings:
        """Returns the payload fields that are specific to this kind of fault."""
        return {}

    def payload(self) -> Settings:
        """Returns the fault's entry in a request to the proxy. By default, the entry names a type of partition, such as `ring`, and the
        proxy works out which links to cut.
        """
        return {"shape": {"kind": self.verb, **self.settings()}}


@dataclass(frozen=True, slots=True)
class Partition(LinkFault):
    """Partition groups of nodes from each other in both directions. A node that is not listed in any group can still reach every node."""

    groups: tuple[Names, ...]
    verb: ClassVar[str] = "partition"

    def arguments(self) -> str:
        return " / ".join(map(format_nodes, self.groups))

    def payload(self) -> Settings:
        if len(self.groups) == 2:
            left, right = self.groups
            return {"shape": {"kind": "halves", "left": [*left], "right": [*right]}}
        pairs = [(one, other) for one in self.groups for other in self.groups if one is not other]
        return {"links": [f"{','.join(one)}>{','.join(other)}" for one, other in pairs], "cut": True}


@dataclass(frozen=True, slots=True)
class Isolate(LinkFault):
    """Isolate one node from all others."""

    node: str
    verb: ClassVar[str] = "isolate"

    def arguments(self) -> str:
        return self.node

    def settings(self) -> Settings:
        return {"node": self.node}


@dataclass(frozen=True, slots=True)
class Minority(LinkFault):
    """Partition a minority of the nodes from the rest. If a node is given, the minority includes it. The other members of the minority are
    chosen at random, based on the seed.
    """

    node: str = ""
    verb: ClassVar[str] = "minority"

    def arguments(self) -> str:
        return self.node

    def settings(self) -> Settings:
        return {"node": self.node}


@dataclass(frozen=True, slots=True)
class OneWay(LinkFault):
    """Drop all traffic from the first group of nodes to the second. The opposite direction stays open."""

    sources: Names
    destinations: Names
    verb: ClassVar[str] = "one-way"

    def arguments(self) -> str:
        return f"{format_nodes(self.sources)} / {format_nodes(self.destinations)}"

    def settings(self) -> Settings:
        return {"sources": [*self.sources], "destinations": [*self.destinations]}


@dataclass(frozen=True, slots=True)
class Bridge(LinkFault):
    """Split the cluster into two halves that are connected only through one node. The bridge is the middle node in the given order."""

    nodes: Names = ()
    verb: ClassVar[str] = "bridge"

    def arguments(self) -> str:
        return format_nodes(self.nodes)

    def settings(self) -> Settings:
        return {"nodes": [*self.nodes]}


@dataclass(frozen=True, slots=True)
class Ring(LinkFault):
    """Connect the nodes in a ring, so that every node reaches a majority but no two nodes reach the same majority. Requires at least four
    nodes.
    """

    nodes: Names = ()
    verb: ClassVar[str] = "ring"

    def arguments(self) -> str:
        return format_nodes(self.nodes)

    def settings(self) -> Settings:
        return {"nodes": [*self.nodes]}


@dataclass(frozen=True, slots=True)
class Flapping(LinkFault):
    """Repeatedly take links down and bring them back up. The links stay in each state for the given duration."""

    period_ms: float
    links: Names = field(default=ALL_LINKS, kw_only=True)
    verb: ClassVar[str] = "flapping"

    def arguments(self) -> str:
        return format_duration(self.period_ms, "parseable") + format_links(self.links)

    def settings(self) -> Settings:
        return {"links": [*self.links], "half_period_ms": self.period_ms}


@dataclass(frozen=True, slots=True)
class Swizzle(LinkFault):
    """Repeatedly block links one by one at the given interval, then restore them one by one in a different order."""

    step_ms: float
    links: Names = field(default=ALL_LINKS, kw_only=True)
    verb: ClassVar[str] = "swizzle"

    def arguments(self) -> str:
        return format_duration(self.step_ms, "parseable") + format_links(self.links)

    def settings(self) -> Settings:
        return {"links": [*self.links], "step_ms": self.step_ms}


@dataclass(frozen=True, slots=True)
class PerLinkFault(LinkFault):
    """The base class of the faults that act on each link independently. Faults of different kinds can be mixed on the same links."""

    links: Names = field(default=ALL_LINKS, kw_only=True)

    def __str__(self) -> str:
        return f"{self.verb} {self.arguments()}".rstrip() + format_links(self.links)

    def payload(self) -> Settings:
        return {"links": [*self.links], **self.settings()}


@dataclass(frozen=True, slots=True)
class Cut(PerLinkFault):
    """Block all traffic on the links."""

    verb: ClassVar[str] = "cut"

    def settings(self) -> Settings:
        return {"cut": True}


@dataclass(frozen=True, slots=True)
class Delay(PerLinkFault):
    """Delay every frame by the given duration."""

    delay_ms: float
    verb: ClassVar[str] = "delay"
    _counters: ClassVar[Names] = DELAYED

    def arguments(self) -> str:
        return format_duration(self.delay_ms, "parseable")

    def settings(self) -> Settings:
        return {"delay_ms": self.delay_ms}


@dataclass(frozen=True, slots=True)
class Jitter(PerLinkFault):
    """Delay each frame by a random time. With `--dist uniform`, the time is between DELAY - JITTER and DELAY + JITTER. With `normal`,
    JITTER is the standard deviation. With `exponential` and `pareto`, DELAY is the minimum and JITTER is the mean of the additional time.
    """

    delay_ms: float
    jitter_ms: float
    distribution: str = "uniform"
    verb: ClassVar[str] = "jitter"
    _counters: ClassVar[Names] = DELAYED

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
    """Drop the given fraction of frames. `--only` restricts the fault to the given frame types. `--first` restricts it to the first N
    frames of each type in each term.
    """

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
    """Deliver the given fraction of frames twice."""

    share: float
    verb: ClassVar[str] = "duplicate"
    _counters: ClassVar[Names] = ("duplicated",)

    def arguments(self) -> str:
        return format_share(self.share)

    def settings(self) -> Settings:
        return {"duplicate": self.share}


@dataclass(frozen=True, slots=True)
class Reorder(PerLinkFault):
    """Hold back the given fraction of frames for up to the given duration, so that later frames overtake them."""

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
    """Change one byte in the given fraction of frames. With `--part payload`, the checksum detects the change. With `header`, the receiver
    loses track of the frame boundaries. With `forged`, one payload bit is flipped and the checksum is recomputed, as only a malicious node
    would do. Use `forged` for runs that are expected to fail.
    """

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
    _counters: ClassVar[Names] = DELAYED

    def arguments(self) -> str:
        return format_size(self.bytes_per_s, "parseable") + "/s"

    def settings(self) -> Settings:
        return {"bytes_per_s": self.bytes_per_s}


@dataclass(frozen=True, slots=True)
class Refuse(PerLinkFault):
    """Reset existing connections and refuse new ones."""

    verb: ClassVar[str] = "refuse"
    _counters: ClassVar[Names] = ("resets",)

    def settings(self) -> Settings:
        return {"refuse": True, "reset_after_ms": 0}


@dataclass(frozen=True, slots=True)
class BlackHole(PerLinkFault):
    """Accept connections and their data, but deliver nothing. Neither end sees an error."""

    verb: ClassVar[str] = "black-hole"

    def settings(self) -> Settings:
        return {"black_hole": True}


@dataclass(frozen=True, slots=True)
class Reset(PerLinkFault):
    """Reset connections at both ends. `--after` delays each reset. The delay is measured from the start of the fault, or from the opening
    of the connection if that is later.
    """

    after_ms: float = 0
    verb: ClassVar[str] = "reset"
    _counters: ClassVar[Names] = ("resets",)

    def arguments(self) -> str:
        return f"--after {format_duration(self.after_ms, 'parseable')}" if self.after_ms else ""

    def settings(self) -> Settings:
        return {"reset_after_ms": self.after_ms}


@dataclass(frozen=True, slots=True)
class HalfOpen(PerLinkFault):
    """Reset connections at the destination only. The source sees no error and keeps sending."""

    verb: ClassVar[str] = "half-open"

    def settings(self) -> Settings:
        return {"half_open": True}


@dataclass(frozen=True, slots=True)
class Tear(PerLinkFault):
    """Truncate the given fraction of frames, and reset the connection at that point."""

    share: float
    verb: ClassVar[str] = "tear"
    _counters: ClassVar[Names] = ("torn",)

    def arguments(self) -> str:
        return format_share(self.share)

    def settings(self) -> Settings:
        return {"tear": self.share}


@dataclass(frozen=True, slots=True)
class Slicer(PerLinkFault):
    """Send frames in pieces of about the given size, with a pause between pieces."""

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
    """Delay reporting a closed connection to the other end, so that a dead peer is noticed late."""

    delay_ms: float
    verb: ClassVar[str] = "slow-close"
    _counters: ClassVar[Names] = ("closes",)

    def arguments(self) -> str:
        return format_duration(self.delay_ms, "parseable")

    def settings(self) -> Settings:
        return {"slow_close_ms": self.delay_ms}


@dataclass(frozen=True, slots=True)
class LimitData(PerLinkFault):
    """Close each connection after the given number of bytes, even in the middle of a frame."""

    bytes: int
    verb: ClassVar[str] = "limit-data"
    _counters: ClassVar[Names] = ("closes",)

    def arguments(self) -> str:
        return format_size(self.bytes, "parseable")

    def settings(self) -> Settings:
        return {"close_after_bytes": self.bytes}


@dataclass(frozen=True, slots=True)
class Mix(LinkFault):
    """A combination of faults of different kinds that act on the same links at once. Injecting the faults separately is not equivalent,
    because only the newest fault acts on a link.
    """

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
    def of(cls, parts: Sequence[Fault]) -> Mix:
        """Combines faults into a mix. Raises NotAFault if they cannot act on one link at the same time."""
        per_link: list[PerLinkFault] = []
        for part in parts:
            if not isinstance(part, PerLinkFault):
                raise NotAFault(
                    f"`{part}` cannot be combined with other faults using `+`, because it is not a per-link fault; inject it separately"
                )
            per_link.append(part)
        named = list(dict.fromkeys(part.links for part in per_link if part.links != ALL_LINKS))
        if len(named) > 1:
            raise NotAFault("faults joined by `+` must act on the same links; give --link once, or inject the faults separately")
        per_link = [replace(part, links=named[0] if named else ALL_LINKS) for part in per_link]
        names = [name for part in per_link for name, value in part.settings().items() if value]
        if repeated := next((name for name in names if names.count(name) > 1), ""):
            raise NotAFault(f"two of the faults joined by `+` both set `{repeated}`; only faults of different kinds can be combined")
        if any(isinstance(part, Drop) and (part.only or part.first) for part in per_link):
            raise NotAFault(
                "a `drop` fault that uses --only or --first cannot be joined to other faults with `+`, because the option "
                "would apply to those faults too; inject the faults separately on different links"
            )
        return cls(tuple(per_link))


def blocks_links(fault: Fault) -> bool:
    """Returns True if the fault blocks its links completely, at least for some time."""
    match fault:
        case Mix(parts=parts):
            return any(map(blocks_links, parts))
        case Cut() | Refuse() | BlackHole() | HalfOpen() | Reset(after_ms=0) | Drop(share=1, only=(), first=0):
            return True
        case PerLinkFault():
            return False
    return isinstance(fault, LinkFault)  # Every remaining link fault is a kind of partition, which cuts links.


def forges_frames(fault: Fault) -> bool:
    """Returns True if the fault forges frames as a malicious node would. No replication engine tolerates forged frames."""
    return any(map(forges_frames, fault.parts)) if isinstance(fault, Mix) else isinstance(fault, Corrupt) and fault.part == FORGED


# Node faults


@dataclass(frozen=True, slots=True)
class NodeFault(Fault):
    """The base class of the faults that affect whole nodes."""

    nodes: Names
    ends_itself: ClassVar[bool] = False
    """True if the fault ends automatically. If False, the injector must end it with a restart, a signal or a membership change."""

    def arguments(self) -> str:
        return format_nodes(self.nodes)


@dataclass(frozen=True, slots=True)
class ProcessFault(NodeFault):
    """The base class of process faults."""


@dataclass(frozen=True, slots=True)
class Kill(ProcessFault):
    """Kill the process (kill -9), and restart it when the fault ends. On a cluster started with `--faults`, this simulates a power failure
    that loses unsynced data. `--lose-unsynced` stalls the disk first, so that there is data to lose. `--torn-tail` also stalls the disk,
    but loses only the end of the last write.
    """

    lose_unsynced: bool = False
    torn_tail: bool = False
    verb: ClassVar[str] = "kill"

    def arguments(self) -> str:
        return format_nodes(self.nodes) + (" --torn-tail" if self.torn_tail else " --lose-unsynced" if self.lose_unsynced else "")


@dataclass(frozen=True, slots=True)
class Stop(ProcessFault):
    """Stop the process gracefully, with a leadership transfer, and restart it when the fault ends."""

    verb: ClassVar[str] = "stop"


@dataclass(frozen=True, slots=True)
class Restart(ProcessFault):
    """Stop the process gracefully and restart it immediately."""

    verb: ClassVar[str] = "restart"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class Pause(ProcessFault):
    """Suspend the process (SIGSTOP) with its connections open, and resume it when the fault ends."""

    verb: ClassVar[str] = "pause"


@dataclass(frozen=True, slots=True)
class DeviceFault(NodeFault):
    """The base class of clock and disk faults, which are injected inside the running node."""


@dataclass(frozen=True, slots=True)
class Clock(DeviceFault):
    """Make the node's clock jump, drift, or both. When the fault ends, the clock jumps back to the correct time."""

    offset_ms: int = 0
    drift_ppm: int = 0
    verb: ClassVar[str] = "clock"
    ends_itself: ClassVar[bool] = True

    def arguments(self) -> str:
        offset = f" {'+' if self.offset_ms > 0 else '-'}{format_duration(abs(self.offset_ms), 'parseable')}" if self.offset_ms else ""
        return f"{format_nodes(self.nodes)}{offset}{f' drift {self.drift_ppm}ppm' if self.drift_ppm else ''}"


@dataclass(frozen=True, slots=True)
class SlowDisk(DeviceFault):
    """Add the given delay to every fsync."""

    delay_ms: float
    verb: ClassVar[str] = "slow-disk"
    ends_itself: ClassVar[bool] = True

    def arguments(self) -> str:
        return f"{format_nodes(self.nodes)} {format_duration(self.delay_ms, 'parseable')}"


@dataclass(frozen=True, slots=True)
class StallDisk(DeviceFault):
    """Block every fsync until the fault ends."""

    verb: ClassVar[str] = "stall-disk"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class FullDisk(DeviceFault):
    """Fail all writes (ENOSPC). The replica stops at its next batch and is restarted when the fault ends."""

    verb: ClassVar[str] = "full-disk"


@dataclass(frozen=True, slots=True)
class FailDisk(DeviceFault):
    """Fail every fsync (EIO). The replica stops and is restarted when the fault ends."""

    verb: ClassVar[str] = "fail-disk"


@dataclass(frozen=True, slots=True)
class LyingDisk(DeviceFault):
    """Make fsync report success without syncing. Every engine can lose data if a majority of the nodes crash with such disks, so use this
    fault for runs that are expected to fail.
    """

    verb: ClassVar[str] = "lying-disk"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class MemberFault(NodeFault):
    """The base class of the faults that change the set of voters. Such a fault either changes the membership directly or destroys a disk,
    after which the member must be replaced.
    """


@dataclass(frozen=True, slots=True)
class LostWrites(MemberFault):
    """The base class of the faults that leave a process with fewer writes than its node has acknowledged."""


@dataclass(frozen=True, slots=True)
class FlipBit(LostWrites):
    """Kill the node, flip a bit in the middle of its log, and restart it. The node must not vote until the others have rebuilt it."""

    verb: ClassVar[str] = "flip-bit"


@dataclass(frozen=True, slots=True)
class ShortenLog(LostWrites):
    """Kill the node, truncate its newest log file, and restart it. The node must not vote until the others have rebuilt it."""

    verb: ClassVar[str] = "shorten-log"


@dataclass(frozen=True, slots=True)
class RollBackDisk(LostWrites):
    """Restart the node with an older copy of its data directory. The node must not vote until the others have rebuilt it."""

    verb: ClassVar[str] = "roll-back-disk"


@dataclass(frozen=True, slots=True)
class Clone(LostWrites):
    """Restart the node, and start a second process on a copy of its data directory. The other nodes must refuse that process."""

    verb: ClassVar[str] = "clone"


@dataclass(frozen=True, slots=True)
class WipeDisk(MemberFault):
    """Restart the node under the same name with an empty disk. The node must not vote in that state. The member is replaced when the fault
    ends.
    """

    verb: ClassVar[str] = "wipe-disk"


@dataclass(frozen=True, slots=True)
class DamageSnapshot(NodeFault):
    """Make the running node take a snapshot, flip a bit in it, and wait until the node has replaced the file."""

    verb: ClassVar[str] = "damage-snapshot"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class CorruptState(MemberFault):
    """Change a key in the node's memory, and compare the replicas, which takes that replica out of service. It is rebuilt when the fault
    ends.
    """

    verb: ClassVar[str] = "corrupt-state"


@dataclass(frozen=True, slots=True)
class Remove(MemberFault):
    """Remove the node from the cluster, and add it back as a voter when the fault ends."""

    verb: ClassVar[str] = "remove"


@dataclass(frozen=True, slots=True)
class Learner(MemberFault):
    """Remove the node and add it back as a learner, which replicates the log but does not vote. It is promoted when the fault ends."""

    verb: ClassVar[str] = "learner"


@dataclass(frozen=True, slots=True)
class Transfer(MemberFault):
    """Transfer leadership to the given node, or to any node that is up to date."""

    nodes: Names = ()
    verb: ClassVar[str] = "transfer"
    ends_itself: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class ForcePromotion(MemberFault):
    """Force a node of a log-shipping cluster to become the primary, even if the old primary is still running. Writes that were not yet
    shipped are lost.
    """

    verb: ClassVar[str] = "promote-by-hand"
    ends_itself: ClassVar[bool] = True
