"""Group commit. A dedicated thread collects the records that were queued during the previous sync, and writes them as one batch.

The event loop puts records into a queue. After each disk write, the thread reports the serial number of each group's last record in the
batch.

Failed writes are never retried, because the contents of the disk are unknown after a failed write or sync. After a failure, the log writes
nothing more, and no pending record is ever reported as durable.

The thread runs `while log.step(block=True): pass`. All work happens in `step`, which tests call directly.
"""

from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Final

from quorate.clock import perf_counter_ns
from quorate.cluster.storage.errors import LogFailed
from quorate.cluster.storage.files import Buffer
from quorate.cluster.storage.records import pack_control, pack_head
from quorate.cluster.storage.retention import GroupRetention, Retention
from quorate.cluster.storage.segments import Segments
from quorate.cluster.storage.verification import TailGuard
from quorate.cluster.storage.wal import Wal

# The approximate maximum size of one disk write. Larger writes would delay everything queued behind them.
MERGE_BYTES_MAX: Final = 4 << 20
# The maximum number of live entries for which an active group's records are rewritten. Fast Paxos keeps its last few hundred slots even
# after a snapshot. A group that has so few entries spread over many segments writes rarely, so a rewrite is likely to succeed.
FEW_ENTRIES: Final = 1_000
# The entries that are copied when a segment starts may fill this fraction of it. Larger groups take a snapshot instead, because a snapshot
# is written once, whereas a copy has to be copied again whenever its segment becomes the oldest.
COPIED_SHARE: Final = 1 / 8

SYNC_MS_BOUNDS: Final = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 10_000)
SYNC_NS_BOUNDS: Final = tuple(round(ms * 1_000_000) for ms in SYNC_MS_BOUNDS)
"""The upper bounds of the sync duration buckets. The bounds range from the latency of a good SSD to that of a disk that is
about to fail.
"""

DurableSerials = dict[str, tuple[int, Callable[[int], None]]]
"""Maps each group to a pair: the serial number of the group's last durable record, and the callback that receives this number."""


class QueuedRecord:
    """A group's record that is waiting to be written. The `synced` callback is None if no caller is waiting for the record."""

    __slots__ = ("blob", "group", "head", "last", "mark", "mark_index", "promise", "serial", "synced", "truncate", "version")

    def __init__(
        self,
        group: str,
        serial: int,
        synced: Callable[[int], None] | None,
        head: bytes,
        blob: bytes,
        mark: bytes | None,
        mark_index: int,
        truncate: int | None,
        promise: bytes | None,
        last: int | None,
        version: int | None = None,
    ) -> None:
        self.group = group
        self.serial = serial
        self.synced = synced
        self.head = head
        self.blob = blob
        self.mark = mark
        self.mark_index = mark_index
        self.truncate = truncate
        self.promise = promise
        self.last = last
        self.version = version
        """The value of `GroupRetention.version` when this record was copied from an old segment. It is used only for such copies.

        A copy is valid only if the group has not written anything since the copy was made.
        """


ABANDON: Final = QueuedRecord("", 0, None, b"", b"", None, 0, None, None, None)
"""Makes the log thread act on `GroupCommit.damaged`. It is queued like a record, but never written."""


@dataclass(slots=True)
class Counters:
    """The log's counters, which are exported as metrics. Each counter is written by only one thread."""

    sync_count: int = 0
    record_count: int = 0
    byte_count: int = 0
    merged_count: int = 0
    """The number of records that shared a disk write with another record."""
    sync_ns_last: int = 0
    sync_ns_sum: int = 0
    sync_counts: list[int] = field(default_factory=lambda: [0] * (len(SYNC_NS_BOUNDS) + 1))
    """The number of syncs in each bucket of `SYNC_NS_BOUNDS`. The last element counts the syncs that exceeded the highest bound."""
    roll_count: int = 0
    roll_stall_count: int = 0
    """The number of segments that were created on demand because no spare segment was ready.

    The current batch must wait while such a segment is created, and syncs to that segment are slower.
    """
    rewritten_count: int = 0
    released_count: int = 0
    background_failed_count: int = 0
    refused_count: int = 0
    """The number of writes that were discarded without acknowledgement after a failure."""
    queued_bytes: int = 0
    taken_bytes: int = 0

    @property
    def queue_bytes(self) -> int:
        """The number of bytes that are waiting to be written or are being written."""
        return self.queued_bytes - self.taken_bytes


def rewritten(kept: GroupRetention, blob: bytes, first: int, last: int) -> QueuedRecord:
    """Returns a new record that contains a copy of a group's voting state and snapshot reference, so that older segments can be freed.

    `blob` contains the group's live entries, and can be empty. `first` and `last` are the indexes of the first and last of these entries.
    """
    truncate = kept.mark_index if blob else None
    head = pack_head(kept.name.encode(), 0, kept.mark, truncate, kept.promise, first, last, len(blob))
    return QueuedRecord(
        group=kept.name,
        serial=0,
        synced=None,
        head=head,
        blob=blob,
        mark=kept.mark,
        mark_index=kept.mark_index,
        truncate=truncate,
        promise=kept.promise,
        last=last if blob else None,
        version=kept.version,
    )


class GroupCommit:
    """The state and main loop of the log thread.

    `post` runs a function in the event loop, and `background` runs slow work on another thread. Unless `is_timed` is True, every sync
    counts as instantaneous. Sync durations reach the node's status and its timers, so real ones would make a simulation unrepeatable.
    """

    def __init__(
        self,
        wal: Wal,
        segments: Segments,
        retention: Retention,
        counters: Counters,
        *,
        guard: TailGuard,
        is_timed: bool,
        segments_max: int,
        post: Callable[..., object],
        synced: Callable[[DurableSerials], None],
        failed: Callable[[LogFailed], None],
        background: Callable[[Callable[[], None]], None],
        rewrite: Callable[[list[GroupRetention]], None],
        held_back: Callable[[dict[str, int]], None],
        before_first_write: Callable[[], None] | None,
    ) -> None:
        self.queue: SimpleQueue[QueuedRecord | None] = SimpleQueue()
        self.wal = wal
        self._guard = guard
        self._is_timed = is_timed
        self.damaged = 0
        """The number of the newest segment that was found damaged."""
        self.failure: LogFailed | None = None
        self._segments = segments
        self.retention = retention
        self._counters = counters
        self._segments_max = segments_max
        self._post = post
        self._synced = synced
        self._failed = failed
        self._background = background
        self._rewrite = rewrite
        self._held_back = held_back
        self._before_first_write = before_first_write
        self._to_copy: list[GroupRetention] = []
        self._prepared_for = 0

    def run(self) -> None:
        while self.step(block=True):
            pass

    def step(self, *, block: bool) -> bool:
        """Writes the queued records as one batch.

        Returns False if a stop was requested, or if `block` is False and the queue was empty. Returns True otherwise.
        """
        writes, stop = self._take(block)
        if writes:
            try:
                self._commit(writes)
            except Exception as problem:  # After any exception, the contents of the log are unknown.
                self.fail(problem)
        return not stop and (block or bool(writes))

    def _take(self, block: bool) -> tuple[list[QueuedRecord], bool]:
        queue = self.queue
        writes: list[QueuedRecord] = []
        size = 0
        if not block and queue.empty():
            return writes, False
        while True:
            write = queue.get()
            if write is None:
                return writes, True
            writes.append(write)
            size += len(write.head) + len(write.blob)
            if size > MERGE_BYTES_MAX or queue.empty():
                return writes, False

    def _commit(self, writes: list[QueuedRecord]) -> None:
        counters = self._counters
        if self.failure is not None:
            counters.refused_count += len(writes)
            return
        if self.damaged and any(write is ABANDON for write in writes):
            writes = [write for write in writes if write is not ABANDON]
            self._abandon(self.damaged)
        pieces: list[Buffer] = []
        taken = sum([len(write.head) + len(write.blob) for write in writes if write.synced is not None])
        control = self.retention.oldest_needed(self.wal.segment)
        if control > self.retention.oldest:
            pieces.append(pack_control(control))
        durable: DurableSerials = {}
        written: list[QueuedRecord] = []
        groups: set[str] = set()
        if self._to_copy:
            writes = [rewritten(kept, b"", 0, 0) for kept in self._to_copy] + writes
            self._to_copy.clear()
        for write in writes:
            if write.version is not None and (write.group in groups or not self._is_current(write)):
                continue  # The group has written since the copy was made. The rewrite is retried when the next segment starts.
            groups.add(write.group)
            pieces.append(write.head)
            if write.blob:
                pieces.append(write.blob)
            if write.synced is not None:
                durable[write.group] = (write.serial, write.synced)
            written.append(write)
        size = sum(map(len, pieces))
        if size:
            self._append(pieces, size)
            self._note(written)
        counters.taken_bytes += taken
        if durable:
            self._post(self._synced, durable)
        if control > self.retention.oldest:
            self._release(control)

    def _abandon(self, damaged: int) -> None:
        """Leaves a damaged segment, and rewrites the voting states and snapshot references that pin it."""
        if self.wal.segment == damaged:
            self._begin_writing()
            self.wal.roll(0)
            self._guard.wrote(self.wal.position, 0)
        self._to_copy += self.retention.blockers(self.wal.segment, damaged + 1)

    def _begin_writing(self) -> None:
        if self._before_first_write is not None:
            self._before_first_write()
            self._before_first_write = None

    def _append(self, pieces: list[Buffer], size: int) -> None:
        self._begin_writing()
        counters, segment, spare_count = self._counters, self.wal.segment, self._segments.spare_count
        started = perf_counter_ns()
        self.wal.append(pieces, size)
        counters.sync_ns_last = perf_counter_ns() - started if self._is_timed else 0
        counters.sync_ns_sum += counters.sync_ns_last
        counters.sync_count += 1
        counters.sync_counts[bisect_left(SYNC_NS_BOUNDS, counters.sync_ns_last)] += 1
        counters.byte_count += size
        self._guard.wrote(self.wal.position, size)
        if self.wal.segment != segment:
            counters.roll_count += 1
            counters.roll_stall_count += not spare_count
            self._rolled()
        if self.wal.is_half_full and self._prepared_for != self.wal.segment:
            self._prepared_for = self.wal.segment
            self._background(self._prepare)

    def _note(self, written: list[QueuedRecord]) -> None:
        segment = self.wal.segment
        for write in written:
            kept = self.retention.of(write.group)
            kept.note(segment, write.mark, write.mark_index, write.truncate, write.promise, write.last, len(write.blob))
        self._counters.record_count += len(written)
        self._counters.merged_count += max(0, len(written) - 1)

    def _rolled(self) -> None:
        """Makes groups release the oldest segments. This is called after a new segment has been started.

        The records of small, idle groups are copied to the end of the log. A large group is asked to take a snapshot instead. So is an
        active group, because a copy of its records would usually be outdated before it could be written.

        A snapshot might not happen or not help, for example if the group is no longer hosted. An overdue group is therefore copied too,
        once the copy is small compared with the segments that it frees.
        """
        current, segment_bytes = self.wal.segment, self._segments.segment_bytes
        keep_from = current - self._segments_max + 1
        held_back: dict[str, int] = {}
        to_rewrite: list[GroupRetention] = []
        rewritten_bytes = 0
        for kept in sorted(self.retention.blockers(current, keep_from), key=lambda kept: kept.entry_bytes):
            entries = kept.oldest_entries
            if entries is None or entries >= keep_from:
                # The copy goes at the head of the next batch, before any newer record of the group.
                self._to_copy.append(kept)
                continue
            pinned_bytes = (current - entries) * segment_bytes
            is_idle = max(kept.last_in) < current - 1
            is_overdue = entries < keep_from - 2 * self._segments_max
            is_seldom_written = is_overdue and max(kept.last_in.values()) - kept.mark_index <= FEW_ENTRIES
            is_small = rewritten_bytes + kept.entry_bytes <= COPIED_SHARE * (pinned_bytes if is_overdue else segment_bytes)
            if is_small and (is_idle or is_seldom_written):
                to_rewrite.append(kept)
                rewritten_bytes += kept.entry_bytes
            if not (is_small and is_idle):
                held_back[kept.name] = pinned_bytes
        if to_rewrite:
            self._rewrite(to_rewrite)
        if held_back:
            self._post(self._held_back, held_back)

    def _is_current(self, write: QueuedRecord) -> bool:
        """Returns True if the record's group has not written anything since the record was copied from an old segment."""
        is_current = self.retention.of(write.group).version == write.version
        self._counters.rewritten_count += is_current
        return is_current

    def _prepare(self) -> None:
        try:
            self._segments.prepare()
        except OSError:
            return  # There is no space for a spare segment. The log reports the error when it needs one.

    def _release(self, oldest: int) -> None:
        """Frees the segments whose numbers are less than `oldest`. A control record must already have durably marked these segments as
        unneeded.
        """
        self._counters.released_count += oldest - self.retention.oldest
        self.retention.oldest = oldest
        self._background(lambda: self._segments.recycle(oldest))

    def fail(self, problem: Exception) -> None:
        self.failure = LogFailed(self.wal.path, problem)
        with suppress(RuntimeError):  # The event loop is closed.
            self._post(self._failed, self.failure)
