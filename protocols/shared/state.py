"""What every engine's node keeps: its clocks, the batch being gathered, its snapshot, and whether its promise is durable.

A base and not a part: whatever handles a message reads these fields. Each engine adds what it promises, and what it knows of its log.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from quorate.protocols.core import (
    Configuration,
    Effects,
    Entry,
    InvalidMessage,
    Kind,
    Message,
    NodeId,
    Reason,
    RequestRefused,
    Send,
    Snapshot,
    Token,
)
from quorate.protocols.shared.log import HEADER_SIZE, Blobs, Log, pack
from quorate.protocols.shared.options import LogOptions
from quorate.protocols.shared.rules import ChangeRules

TERM_STEP_MAX = 1 << 48
"""How far a term may be ahead of what a node knows: elections for many years of absence, also where the low bits name an owner."""


def check_term(heard: int, known: int) -> None:
    """InvalidMessage for a term that no number of elections can have led to."""
    if heard > known + TERM_STEP_MAX:
        raise InvalidMessage(f"term {heard}, where {known} is the highest known")


class Compacted(Protocol):
    """A log whose beginning a snapshot can stand for."""

    @property
    def base(self) -> int: ...

    @property
    def first(self) -> int: ...

    def keep_from(self, index: int, entries_max: int, bytes_max: int) -> int: ...

    def compact(self, index: int) -> None: ...

    def term_at(self, index: int) -> int | None: ...


@dataclass(slots=True, kw_only=True)
class LeaderRole:
    """What a leader of any engine holds: what it took in and has not committed."""

    first_index: int = 0
    """Reads are answered once this is committed, by the engine's rule: before it knows what earlier leaders committed, a leader cannot."""
    uncommitted_bytes: int = 0
    batch_bytes: int = 0
    """The part of them that no batch holds yet."""
    batches: deque[tuple[int, int]] = field(default_factory=deque)
    """(last index, bytes) of batches that are not committed."""

    def committed(self, index: int) -> None:
        """What was taken in up to there makes room."""
        while self.batches and self.batches[0][0] <= index:
            self.uncommitted_bytes -= self.batches.popleft()[1]


Role = TypeVar("Role", bound=LeaderRole, covariant=True)
"""An engine's leader."""


class NodeState(ABC, Generic[Role]):
    """Of any engine with a log."""

    options: LogOptions
    rules: ChangeRules
    log: Compacted
    configurations: list[Configuration]
    """The one in force, or the base of those in the log, then every later one known, oldest first."""

    def __init__(self, node: NodeId, snapshot: Snapshot | None) -> None:
        self.node = node
        self.snapshot = snapshot
        self.commit = self.handed = snapshot.index if snapshot else 0
        """`handed`: the commit index up to which entries were given out."""
        self.unsaved = False
        """The promise changed since the last batch."""
        self.promise_serial = 0
        """The batch that holds the promise as it is."""
        self.synced_serial = 0
        self.now = 0
        """Ticks, all that elapsed: leases count these."""
        self.timer = 0
        """Ticks, one per turn at most: timers count these, so a stall of this process is nobody's silence."""
        self.out = Effects(1)

    @property
    @abstractmethod
    def leader(self) -> NodeId | None:
        """Whom this node follows, itself if it leads."""

    @property
    @abstractmethod
    def serving(self) -> Role | None:
        """This node's role if it leads and may serve."""

    @property
    @abstractmethod
    def configuration(self) -> Configuration:
        """The latest one known here that counts."""

    @abstractmethod
    def adopt_configurations(self, entries: Iterable[Entry]) -> None:
        """Of these entries, those that change the members count from now on, as the engine's rules say."""

    @abstractmethod
    def promise(self) -> Message:
        """What must be durable before anything is answered under it."""

    @property
    def promise_durable(self) -> bool:
        """Whether the promise, as it is now, would survive a crash."""
        return not self.unsaved and self.promise_serial <= self.synced_serial

    def pass_time(self, elapsed: int, turns: int = 1) -> None:
        self.now += elapsed
        # A turn that came late was our own stall, not the others' silence: it counts as one tick.
        self.timer += min(turns, elapsed)

    def is_covered(self, snapshot: Snapshot) -> bool:
        """Whether ours stands for as much already."""
        return self.snapshot is not None and snapshot.index <= self.snapshot.index

    def compact(self, snapshot: Snapshot) -> None:
        """Our own snapshot is durable: drop what it stands for, less a margin for slow followers."""
        log, options = self.log, self.options
        self.snapshot = self.out.snapshot = snapshot
        log.compact(log.keep_from(snapshot.index, options.margin_entries, options.margin_bytes))
        self.note("compacted", index=snapshot.index, first=log.first)

    # The batch being gathered

    def send(self, to: NodeId, message: Message) -> None:
        self.out.sends.append(Send(to, message))

    def send_after_sync(self, to: NodeId, message: Message) -> None:
        self.out.sends_after_sync.append(Send(to, message))

    def refuse(self, token: Token, reason: Reason, leader: NodeId | None = None, detail: str = "") -> None:
        self.out.refused.append(RequestRefused(token, reason, leader, detail))

    @abstractmethod
    def note(self, kind: str, **fields: str | int | bool | None) -> None:
        """For logs, metrics and scenarios, under the engine's word for a term."""


class LogState(NodeState[Role]):
    """Of an engine whose followers' logs become like their leader's, entry by entry."""

    log: Log

    def __init__(self, node: NodeId, members: Configuration, log_type: type[Log], snapshot: Snapshot | None, entries: list[Entry]) -> None:
        super().__init__(node, snapshot)
        base, base_term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
        # The margin below a snapshot is not kept across a restart: what it had replaced need not match it.
        self.log = log_type(base, base_term, [entry for entry in entries if entry.index > base])
        self.configurations = [snapshot.configuration.proposed_in(snapshot.term) if snapshot else members]
        self.adopt_configurations(self.log.entries)

    @abstractmethod
    def own_term(self) -> int:
        """In which this node proposes, if it leads."""

    def adopt_configurations(self, entries: Iterable[Entry]) -> None:
        """Configurations among entries just appended: in force from now on."""
        for entry in entries:
            if entry.kind == Kind.CONFIGURATION:
                self.configurations.append(Configuration.decode(entry.data, entry.index).proposed_in(entry.term))

    def take_in(self, me: LeaderRole, term: int, data: bytes, token: Token) -> None:
        """Append a proposal as the leader of `term`, or refuse it where there is no room."""
        size, options = len(data) + HEADER_SIZE, self.options
        if len(data) > options.entry_bytes_max:
            self.refuse(token, Reason.TOO_LARGE, self.node, f"{len(data)} bytes; at most {options.entry_bytes_max}")
        elif me.uncommitted_bytes + size > options.uncommitted_bytes_max:
            self.refuse(token, Reason.OVERLOADED, self.node)
        else:
            me.uncommitted_bytes += size
            me.batch_bytes += size
            self.log.add(term, token, 0, data)

    def write_own(self, me: LeaderRole) -> None:
        """What a leader appended in this turn goes to the log, packed once."""
        log, out = self.log, self.out
        if log.last > log.written:
            out.entries = log.unwritten()
            out.packed = pack(out.entries)
            if me.batch_bytes:
                me.batches.append((log.last, me.batch_bytes))
                me.batch_bytes = 0

    def write_received(self, blobs: Blobs) -> None:
        """What came from a leader in this turn goes to the log, as the bytes that came if they will do."""
        log, out = self.log, self.out
        if log.last > log.written:
            out.entries = log.unwritten()
            packed = blobs.take(log.written + 1, log.last)
            out.packed = pack(out.entries) if packed is None else packed
        blobs.clear()

    def close(self) -> Effects | None:
        """End the batch; None if it holds nothing."""
        self.log.free()
        out = self.out
        if self.commit > self.handed:
            out.committed = self.log.slice(self.handed + 1, self.commit)
            self.handed = self.commit
        if self.unsaved:
            out.promise = self.promise()
            self.unsaved = False
            self.promise_serial = out.serial
        if out.writes:
            self.log.mark_written(out.serial)
        elif not out.acts:
            return None
        self.out = Effects(out.serial + 1)
        return out


def lived_before(members: Configuration, promise: Message | None, snapshot: Snapshot | None, entries: list[Entry]) -> bool:
    """Whether this node may have promised what it does not remember. A joiner may be one that lost its disk, and the promise with it."""
    return promise is not None or snapshot is not None or bool(entries) or not members.members
