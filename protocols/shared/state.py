"""The node state that all engines share: clocks, the current batch of effects, the snapshot, and the durability of the hard state.

The hard state, such as a term and a vote, is called the promise. Engines inherit this state instead of wrapping it, because every message
handler reads its fields. Each engine adds its own hard state and its own log.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol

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
from quorate.protocols.shared.log import HEADER_SIZE, Log, ReceivedBlobs, pack
from quorate.protocols.shared.options import LogOptions
from quorate.protocols.shared.rules import ChangeRules

TERM_STEP_MAX = 1 << 48
"""The maximum amount by which a received term may exceed the highest known term.

The limit is high enough for a node that has missed many years of elections, even in engines that use the low bits of a term for the
leader's ID.
"""
LARGE_MESSAGE_BYTES = 64 << 10
"""The size from which a message with entries is the last one to its follower in a batch. Encoding a whole window would stall the node."""


def check_term(heard: int, known: int) -> None:
    """Raises InvalidMessage if a term is too far ahead to be the result of elections."""
    if heard > known + TERM_STEP_MAX:
        raise InvalidMessage(f"received term {heard}, which is implausibly far ahead of the highest known term, {known}")


class CompactableLog(Protocol):
    """A log whose prefix can be replaced by a snapshot."""

    @property
    def base(self) -> int: ...

    @property
    def first(self) -> int: ...

    @property
    def is_freeing(self) -> bool: ...

    def keep_from(self, index: int, entries_max: int, bytes_max: int) -> int: ...

    def compact(self, index: int) -> None: ...

    def term_at(self, index: int) -> int | None: ...


@dataclass(slots=True, kw_only=True)
class LeaderRole:
    """The leader state that all engines share. It tracks the total size of the uncommitted proposals."""

    first_index: int = 0
    """The index that the leader must commit before it serves reads. The engine's `may_read` rule defines the exact condition.

    Until then, the leader does not know what earlier leaders have committed.
    """
    uncommitted_bytes: int = 0
    batch_bytes: int = 0
    """The total size of the uncommitted proposals that have not been added to a write batch yet."""
    batches: deque[tuple[int, int]] = field(default_factory=deque)
    """The uncommitted batches, as (last index, bytes)."""

    def committed(self, index: int) -> None:
        """Stops counting the proposals up to `index` towards the limit on uncommitted data."""
        while self.batches and self.batches[0][0] <= index:
            self.uncommitted_bytes -= self.batches.popleft()[1]


class NodeState[Role: LeaderRole](ABC):
    """The node state of any engine that has a log."""

    options: LogOptions
    rules: ChangeRules
    log: CompactableLog
    configurations: list[Configuration]
    """The known configurations, oldest first. Older configurations are dropped once a newer one has taken effect."""

    def __init__(self, node: NodeId, snapshot: Snapshot | None) -> None:
        self.node = node
        self.snapshot = snapshot
        self.commit = self.delivered = snapshot.index if snapshot else 0
        """`commit` is the commit index. `delivered` is the index up to which committed entries have been passed to the driver."""
        self.unsaved = False
        """True if the hard state has changed since the last batch."""
        self.promise_serial = 0
        """The serial number of the write batch that contains the current hard state."""
        self.synced_serial = 0
        self.timed_serial = 0
        """The serial number of the write batch whose sync is being timed, or 0. One batch is timed at a time."""
        self.timed_since = 0
        self.last_sync_ticks = 0
        self.now = 0
        """The total number of elapsed ticks. Leases use this clock."""
        self.timer = 0
        """A clock that omits the ticks during which the process was paused.

        Timers use this clock, so that a local stall is not mistaken for a silent peer.
        """
        self.out = Effects(1)
        self.is_in_transit: Callable[[NodeId], bool] = lambda peer: False
        """The host's report that earlier messages to a peer are still on their way over a slow link. They are then late rather than lost,
        although urgent messages overtake them. This is only a hint, which must not affect safety.
        """

    @property
    @abstractmethod
    def leader(self) -> NodeId | None:
        """The name of the current leader, which may be this node."""

    @property
    @abstractmethod
    def serving(self) -> Role | None:
        """This node's role if it is the leader and ready to serve, otherwise None."""

    @property
    @abstractmethod
    def configuration(self) -> Configuration:
        """The latest configuration that applies on this node."""

    @abstractmethod
    def adopt_configurations(self, entries: Iterable[Entry]) -> None:
        """Adopts the configurations among these entries, according to the engine's rules."""

    @abstractmethod
    def promise(self) -> Message:
        """Returns the hard state, which must be durable before any response that depends on it is sent."""

    @property
    def promise_durable(self) -> bool:
        """True if the current hard state would survive a crash."""
        return not self.unsaved and self.promise_serial <= self.synced_serial

    def time_write(self) -> None:
        """Starts timing the sync of the current batch, unless an earlier batch is being timed."""
        if not self.timed_serial:
            self.timed_serial, self.timed_since = self.out.serial, self.timer

    def mark_synced(self, serial: int) -> None:
        """Records that all write batches up to the given serial number are durable."""
        self.synced_serial = max(self.synced_serial, serial)
        if self.timed_serial and self.timed_serial <= serial:
            self.timed_serial, self.last_sync_ticks = 0, self.timer - self.timed_since

    @property
    def sync_ticks(self) -> int:
        """The duration of the last sync, or the age of the running sync if that is longer."""
        return max(self.last_sync_ticks, self.timer - self.timed_since if self.timed_serial else 0)

    def pass_time(self, elapsed: int, turns: int = 1) -> None:
        self.now += elapsed
        self.timer += min(turns, elapsed)

    def is_covered(self, snapshot: Snapshot) -> bool:
        """Returns True if the node already has a snapshot that is at least as recent as the given one."""
        return self.snapshot is not None and snapshot.index <= self.snapshot.index

    def compact(self, snapshot: Snapshot) -> None:
        """Drops the entries that a durable local snapshot covers. The most recent of them are kept for slow followers."""
        log, options = self.log, self.options
        self.snapshot = self.out.snapshot = snapshot
        log.compact(log.keep_from(snapshot.index, options.margin_entries, options.margin_bytes))
        self.note("compacted", index=snapshot.index, first=log.first)

    # The current batch

    def send(self, to: NodeId, message: Message) -> None:
        self.out.sends.append(Send(to, message))

    def send_after_sync(self, to: NodeId, message: Message) -> None:
        self.out.sends_after_sync.append(Send(to, message))

    def send_after_promise(self, to: NodeId, message: Message) -> None:
        """Sends a message that depends on the hard state but on no entry. It waits for a sync only if the hard state is not durable yet."""
        (self.out.sends if self.promise_durable else self.out.sends_after_sync).append(Send(to, message))

    def ends_batch(self, size: int) -> bool:
        """Returns True if a follower's remaining entries must wait for the next batch, after a message of `size` bytes."""
        self.out.has_more |= size >= LARGE_MESSAGE_BYTES
        return size >= LARGE_MESSAGE_BYTES

    def refuse(self, token: Token, reason: Reason, leader: NodeId | None = None, detail: str = "") -> None:
        self.out.refused.append(RequestRefused(token, reason, leader, detail))

    @abstractmethod
    def note(self, kind: str, **fields: str | int | bool | None) -> None:
        """Records an event for logs, metrics and scenarios. The event includes the current term, epoch, ballot or generation."""


class LogState[Role: LeaderRole](NodeState[Role]):
    """The node state of an engine in which followers copy the leader's log entry by entry."""

    log: Log

    def __init__(self, node: NodeId, members: Configuration, log_type: type[Log], snapshot: Snapshot | None, entries: list[Entry]) -> None:
        super().__init__(node, snapshot)
        base, base_term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
        # Entries that the snapshot covers are dropped at a restart, because the stored entries might not match the snapshot.
        self.log = log_type(base, base_term, [entry for entry in entries if entry.index > base])
        self.configurations = [snapshot.configuration.proposed_in(snapshot.term) if snapshot else members]
        self.adopt_configurations(self.log.entries)

    @abstractmethod
    def own_term(self) -> int:
        """Returns the term that this node uses for its proposals when it is the leader."""

    def adopt_configurations(self, entries: Iterable[Entry]) -> None:
        """Adopts the configurations among newly appended entries. They take effect immediately."""
        for entry in entries:
            if entry.kind == Kind.CONFIGURATION:
                self.configurations.append(Configuration.decode(entry.data, entry.index).proposed_in(entry.term))

    def append_proposal(self, me: LeaderRole, term: int, data: bytes, token: Token) -> None:
        """Appends a proposal as the leader of `term`, or refuses it if it exceeds a limit."""
        size, options = len(data) + HEADER_SIZE, self.options
        if len(data) > options.entry_bytes_max:
            self.refuse(token, Reason.TOO_LARGE, self.node, f"{len(data)} bytes exceeds the limit of {options.entry_bytes_max}")
        elif me.uncommitted_bytes + size > options.uncommitted_bytes_max:
            self.refuse(token, Reason.OVERLOADED, self.node)
        else:
            me.uncommitted_bytes += size
            me.batch_bytes += size
            self.log.add(term, token, 0, data)

    def write_own(self, me: LeaderRole) -> None:
        """Packs the entries that the leader has appended since the last log write, and adds them to the next write."""
        log, out = self.log, self.out
        if log.last > log.written:
            out.entries = log.unwritten()
            out.packed = pack(out.entries)
            if me.batch_bytes:
                me.batches.append((log.last, me.batch_bytes))
                me.batch_bytes = 0

    def write_received(self, blobs: ReceivedBlobs) -> None:
        """Adds the newly received entries to the next log write, reusing the received bytes if possible."""
        log, out = self.log, self.out
        if log.last > log.written:
            out.entries = log.unwritten()
            packed = blobs.take(log.written + 1, log.last)
            out.packed = pack(out.entries) if packed is None else packed
        blobs.clear()

    def close(self) -> Effects | None:
        """Returns the effects of the current batch of inputs, or None if there are none."""
        self.log.free()
        out = self.out
        if self.commit > self.delivered:
            out.committed = self.log.slice(self.delivered + 1, self.commit)
            self.delivered = self.commit
        if self.unsaved:
            out.promise = self.promise()
            self.unsaved = False
            self.promise_serial = out.serial
        if out.writes:
            self.log.mark_written(out.serial)
            self.time_write()
        elif not out.acts:
            return None
        self.out = Effects(out.serial + 1)
        return out


def may_have_restarted(members: Configuration, promise: Message | None, snapshot: Snapshot | None, entries: list[Entry]) -> bool:
    """Returns True if this node might have granted a lease or a vote that it does not remember.

    The result is also True for a joining node, which might be a former member that lost its disk.
    """
    return promise is not None or snapshot is not None or bool(entries) or not members.members
